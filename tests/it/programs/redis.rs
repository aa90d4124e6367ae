//! Redis's own clients against real nodes.

use std::{process::Command, thread};

use super::{interop::succeed, program};
use crate::{
    monitoring::warnings::{until_no_warning, until_warned},
    protocols::listeners::{TOKEN, cluster, restart_with},
};

fn redis_py(scenario: &str) -> Command {
    let mut command = Command::new(program("clients-python"));
    command.args(["-c", include_str!("redis/client.py"), scenario]);
    command
}

#[test]
#[ignore = "needs redis-py"]
fn redis_py_shares_one_count_in_both_protocol_versions() {
    let cluster = cluster(3);
    succeed(redis_py("shared_count").args(cluster.nodes.iter().map(|node| &node.redis)));
    until_no_warning(&cluster);
}

#[test]
#[ignore = "needs redis-py and redis-server"]
fn connection_commands_and_passwords_behave_as_in_redis() {
    let mut cluster = cluster(1);
    restart_with(
        &mut cluster,
        "redis = { socket = 'tollgate.sock', token_file = 'token' }",
    );
    succeed(
        redis_py("beside_redis")
            .arg(TOKEN)
            .current_dir(&cluster.folder),
    );
}

#[test]
#[ignore = "needs redis-cli and redis-benchmark"]
fn redis_cli_reads_what_pipelined_benchmarks_counted() {
    let cluster = cluster(3);
    let run = |name, node: usize, options: &str| {
        let (host, port) = cluster.nodes[node].redis.split_once(':').unwrap();
        succeed(
            Command::new(program(name))
                .args(["-h", host, "-p", port])
                .args(options.split(' '))
                .args("CL.THROTTLE k 9999 1 86400".split(' ')),
        )
    };
    thread::scope(|scope| {
        for node in 0..3 {
            scope.spawn(move || run("redis-benchmark", node, "-q -P 16 -c 4 -n 3200"));
        }
    });
    for (node, version, remaining) in [(0, "-2", 399), (1, "-3", 398), (2, "-2", 397)] {
        let reply = run("redis-cli", node, version);
        assert!(
            reply.starts_with(&format!("0\n10000\n{remaining}\n-1\n")),
            "{reply}"
        );
    }
    until_no_warning(&cluster);
}

#[test]
#[ignore = "needs rack-attack and Rails"]
fn rack_attack_admits_everything_and_causes_a_warning() {
    let cluster = cluster(3);
    let mut ruby = Command::new(program("ruby"));
    ruby.args([
        "-e",
        include_str!("redis/rack_attack.rb"),
        &cluster.nodes[0].redis,
    ]);
    assert_eq!(succeed(&mut ruby), "200 200 200 200 200\n");
    until_warned(&cluster, "redis_commands", &["n1 keeps rejecting"]);
}
