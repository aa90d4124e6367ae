//! URL parsing and the at-most-once guarantee.

use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpListener,
};

use super::{Call, CallError, Connection, NodeUrl, UrlError};

#[test]
fn base_urls_may_have_tls_and_a_path() {
    for (text, target) in [
        ("http://127.0.0.1:7600/", "127.0.0.1:7600"),
        ("http://[::1]", "[::1]:80"),
        ("https://example.com/tollgate/", "example.com:443"),
    ] {
        let url: NodeUrl = text.parse().unwrap();
        assert_eq!(url.target(), target);
        assert_eq!(url.to_string(), text.trim_end_matches('/'));
    }
    for text in [
        "",
        "localhost:7600",
        "ftp://a",
        "http://a:99999",
        "http://u:p@a",
        "http://a?b",
    ] {
        assert_eq!(text.parse::<NodeUrl>(), Err(UrlError), "{text}");
    }
}

#[tokio::test]
async fn requests_are_neither_redirected_nor_retried() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/prefix", listener.local_addr().unwrap());
    let server = async {
        let mut requests = Vec::new();
        for response in [
            "HTTP/1.1 307 Moved\r\nLocation: /moved\r\nConnection: close\r\n\r\n",
            "",
            "HTTP/1.1 204 No Content\r\n\r\n",
        ] {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            requests.push(head.split(' ').nth(1).unwrap().to_owned());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
        assert_eq!(requests, ["/prefix/a", "/prefix/b", "/prefix/c"]);
    };
    let client = async {
        let mut node = Connection::new(url.parse().unwrap());
        assert_eq!(node.call(Call::read("/a")).await.unwrap().status, 307);
        let dropped = node.call(Call::read("/b")).await;
        assert!(
            matches!(dropped, Err(CallError::Broken { .. })),
            "{dropped:?}"
        );
        assert_eq!(node.call(Call::read("/c")).await.unwrap().status, 204);
    };
    tokio::join!(server, client);
}
