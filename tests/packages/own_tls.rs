//! A service that uses rustls with ring, which is not the default provider, beside two embedded nodes.

use std::time::Duration;

use rustls::{ClientConfig, RootCertStore, crypto::CryptoProvider};
use tokio::time::{sleep, timeout};
use tollgate_embedded::{Builder, client::Check};

#[tokio::main]
async fn main() {
    let builder = Builder::from_text("limit = [{ name = 'all', limit = 1, window = '1h' }]")
        .secret_file("cluster.secret")
        .listen(([127, 0, 0, 1], 0).into());
    let first = builder.clone().config_file("node.toml");
    let first = first.start().await.unwrap();
    let check = Check::policy("default");
    assert!(first.check(&check).await.unwrap().is_allowed());

    let second = builder.seeds([first.address().to_string()]);
    let second = second.start().await.unwrap();
    let peek = check.peek();
    let shares_the_count = async {
        while second.check(&peek).await.unwrap().is_allowed() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let patience = Duration::from_secs(60);
    timeout(patience, shares_the_count).await.unwrap();

    assert!(CryptoProvider::get_default().is_none());
    // This panics if the crates' features select both providers.
    let _config = ClientConfig::builder().with_root_certificates(RootCertStore::empty());
    println!("the service's own TLS works");
}
