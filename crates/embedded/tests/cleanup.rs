//! A stopped node leaves nothing behind. This is the only test of its process, so it can count the process's threads.
#![cfg(test)]
#![cfg(target_os = "linux")]

use std::{fs, net::UdpSocket, thread};

use tollgate_embedded::{Builder, client::Check};

const POLICIES: &str = "limit = [{ name = 'all', limit = 1, window = '1h' }]";

fn threads() -> usize {
    fs::read_dir("/proc/self/task").unwrap().count()
}

fn sockets() -> usize {
    let files = fs::read_dir("/proc/self/fd").unwrap();
    let targets = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    targets
        .filter(|target| target.to_string_lossy().starts_with("socket:"))
        .count()
}

#[tokio::test]
async fn no_thread_port_lock_or_tls_provider_is_left() {
    let folder = tempfile::tempdir().unwrap();
    let [policies, config] = ["policies.toml", "node.toml"].map(|name| folder.path().join(name));
    fs::write(&policies, POLICIES.replace(" }", ", meter = true }")).unwrap();
    fs::write(
        &config,
        "workers = 2\n[persistence]\n[events]\nfile = 'events.jsonl'\n[traces]\ncollector = 'https://127.0.0.1:1'",
    )
    .unwrap();
    let complete = Builder::from_file(policies)
        .config_file(config)
        .http(([127, 0, 0, 1], 0).into());
    let before = (threads(), sockets());

    for (builder, is_fresh, leaves) in [
        (Builder::from_text(POLICIES), true, false),
        (Builder::from_text(POLICIES), true, true),
        (complete.clone(), true, false),
        (complete, false, true),
    ] {
        let node = builder.start().await.unwrap();
        let (client, address) = (node.client(), node.address());
        let check = Check::policy("default");
        assert_eq!(client.check(&check).await.unwrap().is_allowed(), is_fresh);
        if leaves {
            node.leave().await;
            assert!(client.check(&check).await.is_err() && !node.is_ready());
        } else {
            drop(node);
            assert!(!client.check(&check).await.unwrap().is_allowed());
            drop(client);
        }
        UdpSocket::bind(address).unwrap();
        // A thread that has released the node may not have exited yet.
        let is_gone = (0..10_000_000).any(|_| {
            thread::yield_now();
            threads() == before.0
        });
        assert!(is_gone, "{} threads are left", threads() - before.0);
    }
    assert_eq!(sockets(), before.1);
    assert!(rustls::crypto::CryptoProvider::get_default().is_none());
}
