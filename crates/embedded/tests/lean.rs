//! A build with nothing but a provider of rustls. `.ci/long features` runs this.
#![cfg(test)]

use std::fs;

use tollgate_embedded::{Builder, Node, StartError, client::Check};

const POLICIES: &str = "limit = [{ name = 'all', limit = 1, window = '1h' }]";

#[tokio::test]
async fn a_setting_for_an_absent_part_names_its_feature() {
    let folder = tempfile::tempdir().unwrap();
    let start = async |text: &str| {
        let config = folder.path().join("node.toml");
        fs::write(&config, text).unwrap();
        Builder::from_text(POLICIES)
            .config_file(config)
            .start()
            .await
    };
    for (text, feature) in [
        ("[http]\nlisten = '127.0.0.1:7600'", "http"),
        ("http.socket = 'http.sock'", "http"),
        ("[[http.token]]\nname = 'a'", "http"),
        ("[grpc]\nsocket = 'grpc.sock'", "all-protocols"),
        ("envoy = { config = 'envoy' }", "all-protocols"),
        ("[redis]\nsocket = 'redis.sock'", "all-protocols"),
        ("[quic]\nhttp3 = true", "all-protocols"),
        ("\u{feff}[persistence]\r\n", "persistence"),
        ("[events]\nwebhook = 'http://127.0.0.1:1'", "events"),
        ("[traces]\ncollector = 'http://127.0.0.1:1'", "traces"),
    ] {
        assert_needs(start(text).await, feature);
    }
    let metered =
        Builder::from_text("limit = [{ name = 'all', limit = 1, window = '1h', meter = true }]");
    let error = metered.start().await.unwrap_err().to_string();
    assert!(error.contains("the Cargo feature `events`"), "{error}");
    let builder = Builder::from_text(POLICIES).http(([127, 0, 0, 1], 0).into());
    assert_needs(builder.start().await, "http");

    let node = start("max_memory_mb = 16\n[quic]\nhttp3 = false")
        .await
        .unwrap();
    for is_allowed in [true, false] {
        let answer = node.check(&Check::policy("default")).await.unwrap();
        assert_eq!(answer.is_allowed(), is_allowed);
    }
}

fn assert_needs(started: Result<Node, StartError>, feature: &str) {
    let error = started.unwrap_err().to_string();
    assert!(
        error.contains(&format!("needs the Cargo feature `{feature}`")),
        "{error}"
    );
}
