//! The same command on three hosts, each a network namespace. Needs root and iproute2.

use std::process::{self, Command};

use super::{Host, PATIENCE, cluster::is_settled, succeeded};
use crate::harness::{text, tollgate, until};

const NODE: &str = "node --policies policies.toml --secret-file secret";

#[test]
#[ignore = "long tier"]
fn the_same_command_on_three_hosts_forms_one_cluster() {
    let switch = Namespace::new(0);
    switch.ip("link add br0 up type bridge");
    let secret = switch.host.run("keygen");
    let hosts = [1, 2, 3].map(|number| {
        let namespace = Namespace::new(number);
        switch.ip(&format!(
            "link add port{number} up master br0 type veth peer name eth0 netns {}",
            namespace.name
        ));
        namespace.ip(&format!("address add 192.0.2.{number}/24 dev eth0"));
        namespace.ip("link set eth0 up");
        namespace.host.write("secret", &secret);
        namespace
    });
    // A second address, as on a host with Docker, leaves the choice to the route to the seed.
    for namespace in &hosts[..2] {
        namespace.ip("link add docker0 up type bridge");
        namespace.ip("address add 172.17.0.1/16 dev docker0");
    }
    let ambiguous = hosts[0]
        .tollgate(&format!("{NODE} --until-stdin-ends"))
        .output()
        .unwrap();
    assert!(
        text(&ambiguous.stderr).contains("(172.17.0.1, 192.0.2.1); set --advertise"),
        "{ambiguous:?}"
    );

    let command = format!("{NODE} --join 192.0.2.1");
    let _nodes = hosts
        .each_ref()
        .map(|it| it.host.spawn(&mut it.tollgate(&command)));
    for (number, namespace) in (1..).zip(&hosts) {
        until("one cluster of three", PATIENCE, || {
            let status = namespace.tollgate("status --json").output().unwrap();
            is_settled(&serde_json::from_slice(&status.stdout).ok()?, 3).then_some(())
        });
        assert_eq!(
            namespace
                .host
                .logged(&format!("advertise=192.0.2.{number}:7601")),
            1
        );
    }
    for (sent, namespace) in (0..23).zip(hosts.iter().cycle()) {
        let output = namespace.tollgate("check ip=203.0.113.7").output().unwrap();
        assert_eq!(
            output.status.code(),
            Some(i32::from(sent >= 20)),
            "{sent}: {output:?}"
        );
    }
}

/// A network namespace with no route to the outside, deleted on drop.
struct Namespace {
    name: String,
    host: Host,
}

impl Namespace {
    fn new(number: u8) -> Self {
        let name = format!("tollgate-setup-{}-{number}", process::id());
        succeeded(&ip(&format!("netns add {name}")).output().unwrap());
        let namespace = Self {
            name,
            host: Host::new(),
        };
        namespace.ip("link set lo up");
        namespace
    }

    fn ip(&self, arguments: &str) {
        succeeded(
            &ip(&format!("-n {} {arguments}", self.name))
                .output()
                .unwrap(),
        );
    }

    fn tollgate(&self, arguments: &str) -> Command {
        let mut command = ip(&format!("netns exec {}", self.name));
        command
            .arg(tollgate().get_program())
            .args(arguments.split(' '))
            .current_dir(&self.host.directory);
        command
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        drop(ip(&format!("netns delete {}", self.name)).status());
    }
}

fn ip(arguments: &str) -> Command {
    let mut command = Command::new("ip");
    command.args(arguments.split(' '));
    command
}
