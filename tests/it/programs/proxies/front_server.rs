//! The connections from nginx's front server to its site.

use std::{
    collections::BTreeSet,
    mem::DropGuard,
    net::TcpStream,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use super::{DEADLINE, options, policies, recipe::Recipe, service::Service, start};
use crate::harness::{Dev, Signal, until};

const SITE: &str = "absolute_redirect";
const CHUNKED: &str = "Host: site.test\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n";

#[test]
#[ignore = "needs nginx"]
fn visitors_share_a_connection_and_keep_their_addresses() {
    let (cluster, service) = (Dev::start(&options(&policies())), Service::start());
    let location = "location /who { return 200 '$connection $remote_addr'; }";
    let setup = Recipe::Nginx.setup().insert_before(SITE, location);
    let proxy = start(setup, &cluster, service.address);
    let mut connections = BTreeSet::new();
    for host in 2..10 {
        let body = proxy.client(host).expect(200, "GET /who", &[]).body;
        let (connection, address) = body.split_once(' ').unwrap();
        assert_eq!(address, format!("127.0.0.{host}"));
        connections.insert(connection.to_owned());
    }
    assert_eq!(connections.len(), 1, "{connections:?}");
}

/// The site closes each reused connection as its request arrives, as a reload or an idle timeout can.
#[test]
#[ignore = "needs nginx"]
fn a_closed_connection_loses_no_request_and_repeats_none() {
    let (cluster, service) = (Dev::start(&options(&policies())), Service::start());
    let setup = Recipe::Nginx
        .setup()
        .insert_before(SITE, "if ($connection_requests != 1) { return 444; }")
        .insert_before(SITE, "client_max_body_size 0;")
        .replace(
            "access_log off;",
            "access_log off; proxy_next_upstream off;",
        );
    let proxy = start(setup, &cluster, service.address);
    let client = proxy.client(2);
    let upload = "u".repeat(4 << 20);
    for method in ["GET", "POST", "PUT", "PATCH", "DELETE"] {
        let request = format!("{method} /a");
        for body in ["", "data", &upload] {
            let served = service.requests();
            // This leaves an idle connection.
            client.expect(200, "GET /b", &[]);
            let sized = client.send(&request, &[], body).unwrap();
            let chunk = format!("{:x}\r\n{body}\r\n", body.len());
            let end = if body.is_empty() { "" } else { "0\r\n\r\n" };
            let chunked = client.send_raw(format!("{request} HTTP/1.1\r\n{CHUNKED}{chunk}{end}"));
            for response in [sized, chunked.unwrap()] {
                let is_echoed = response.body == format!("{request} [{body}]");
                assert!(is_echoed, "{request} {body:.9}: {}", response.status);
            }
            assert_eq!(service.requests(), served + 3);
        }
    }
}

#[test]
#[ignore = "needs nginx"]
fn reloads_fail_no_request() {
    let (cluster, service) = (Dev::start(&options(&policies())), Service::start());
    let setup = Recipe::Nginx
        .setup()
        .replace("master_process off;", "worker_processes 3;")
        .replace("error_log stderr;", "error_log stderr notice;");
    let proxy = start(setup, &cluster, service.address);
    // Killing the master process would leave its workers running.
    let _workers = DropGuard::new(&proxy, |proxy| {
        proxy.signal(Signal::Terminate);
        until("the workers exit", DEADLINE, || {
            TcpStream::connect(proxy.address).err()
        });
    });
    let is_done = &AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = DropGuard::new((), |()| is_done.store(true, Ordering::Relaxed));
        for request in ["GET /a", "POST /a"].repeat(4) {
            let client = proxy.client(2);
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    client.expect(200, request, &[]);
                }
            });
        }
        for reloads in 1..=10 {
            proxy.signal(Signal::Hangup);
            until("the old workers exit", DEADLINE, || {
                (proxy.log().matches("exited with code 0").count() >= 3 * reloads).then_some(())
            });
        }
    });
}
