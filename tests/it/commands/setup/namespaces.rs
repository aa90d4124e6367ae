//! Three hosts, each a network namespace. Needs root and iproute2.

use std::{
    process::{self, Command},
    time::Duration,
};

use super::{Host, PATIENCE, cluster::is_settled, succeeded};
use crate::harness::{text, tollgate, until};

const NODE: &str = "node --policies policies.toml --secret-file secret";

#[test]
#[ignore = "long tier"]
fn the_same_command_on_three_hosts_forms_one_cluster() {
    let (_switch, hosts) = three_hosts(0);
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

#[test]
#[ignore = "long tier"]
fn a_node_whose_address_changes_rejoins_or_says_so() {
    let (_switch, hosts) = three_hosts(10);
    let command = format!("{NODE} --join 192.0.2.1");
    let flags = ["", "", " --advertise 192.0.2.3"];
    let start = |(it, flags): (&Namespace, &str)| {
        it.host
            .spawn(&mut it.tollgate(&format!("{command}{flags}")))
    };
    let _nodes: Vec<_> = hosts.iter().zip(flags).map(start).collect();
    let until_settled = |what, has: &str| {
        until(what, PATIENCE, || {
            let status = hosts[0].tollgate("status --json").output().unwrap().stdout;
            let view = serde_json::from_slice(&status).ok()?;
            (is_settled(&view, 3) && text(&status).contains(has)).then_some(())
        });
    };
    let renumber = |number: usize, cure: &str| {
        let host = &hosts[number - 1];
        host.ip(&format!("address delete 192.0.2.{number}/24 dev eth0"));
        host.ip(&format!("address add 192.0.2.10{number}/24 dev eth0"));
        let status = until("status names the address", Duration::from_secs(15), || {
            let status = text(&host.tollgate("status").output().unwrap().stdout);
            let warning = format!("192.0.2.{number} is no longer local");
            status.contains(&warning).then_some(status)
        });
        assert!(status.contains(cure), "{status}");
    };
    // Returns the number of admissions that were not marked.
    let check = |entries: &[Namespace], times: usize| {
        let checks = entries.iter().cycle().zip(0..8 * times);
        let is_unmarked = |(host, number): &(&Namespace, usize)| {
            let check = format!("check ip=203.0.113.{}", number / times);
            let output = host.tollgate(&check).output().unwrap();
            output.status.success() && !text(&output.stdout).contains("\"degraded\": true")
        };
        checks.filter(is_unmarked).count()
    };
    until_settled("one cluster of three", "192.0.2.2:");
    assert_eq!(check(&hosts, 9), 8 * 9);

    renumber(2, "has rejoined at 192.0.2.102");
    until_settled("the node is back", "192.0.2.102:");
    assert_eq!(check(&hosts, 6), 8 * 6);
    renumber(3, "another --advertise");
    let unmarked = check(&hosts, 21);
    assert!((1..=8 * 5).contains(&unmarked), "{unmarked}");
    until("status names the cause", PATIENCE, || {
        let status = hosts[2].tollgate("status").output().unwrap().stdout;
        text(&status).contains("`address_lost`").then_some(())
    });
}

/// A bridge, and three hosts with one secret at 192.0.2.1 to 3. Namespaces are numbered from `first`.
fn three_hosts(first: u8) -> (Namespace, [Namespace; 3]) {
    let switch = Namespace::new(first);
    switch.ip("link add br0 up type bridge");
    let secret = switch.host.run("keygen");
    let hosts = [1, 2, 3].map(|number| {
        let namespace = Namespace::new(first + number);
        switch.ip(&format!(
            "link add port{number} up master br0 type veth peer name eth0 netns {}",
            namespace.name
        ));
        namespace.ip(&format!("address add 192.0.2.{number}/24 dev eth0"));
        namespace.ip("link set eth0 up");
        namespace.host.write("secret", &secret);
        namespace
    });
    (switch, hosts)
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
