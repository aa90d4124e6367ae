//! One test for each kind of fault.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, chown},
    path::PathBuf,
    process::Command,
    time::Duration,
};

use http::Method;
use tempfile::TempDir;
use tollgate::http_client::Call;

use crate::{
    cluster::NODES,
    engine::print_line,
    load::{CLIENTS, address},
    run::{LIMIT, LONG, is_about, play, scenario},
    wait::until,
};

/// The duration of a temporary fault.
const FAULT: Duration = Duration::from_secs(5);

#[test]
#[ignore = "needs Docker"]
fn one_of_five_is_killed() {
    scenario("one of five is killed", |run| run.kill(&[4]));
}

#[test]
#[ignore = "needs Docker"]
fn two_of_five_are_killed() {
    scenario("two of five are killed at once", |run| {
        run.orphans = run.clients_only_on(&[1, 3]);
        run.kill(&[1, 3]);
    });
}

#[test]
#[ignore = "needs Docker"]
fn one_node_is_paused() {
    scenario("one stands still for 5 s", |run| run.pause(2, FAULT));
}

#[test]
#[ignore = "needs Docker"]
fn one_node_is_partitioned() {
    scenario("one is cut off from the others for 5 s", |run| {
        run.disconnect(3, FAULT);
    });
}

#[test]
#[ignore = "needs Docker"]
fn one_node_loses_inbound_traffic() {
    scenario("one hears no other for 5 s, and is heard", |run| {
        run.drop_inbound(0, FAULT);
    });
}

#[test]
#[ignore = "needs Docker"]
fn packets_are_lost() {
    scenario("5 % of all packets are lost for 5 s", |run| {
        run.lose(5, FAULT);
    });
}

#[test]
#[ignore = "needs Docker"]
fn all_are_restarted_one_by_one() {
    scenario("all are restarted, one by one", |run| {
        for node in 0..NODES {
            run.stop(node);
            run.start_nodes(&[node]);
            until("one placement", LONG, || run.cluster.settled(&run.alive));
        }
    });
}

#[test]
#[ignore = "needs Docker"]
fn all_are_restarted_ten_times() {
    scenario("ten rolling restarts in a row", |run| {
        for node in (0..10).flat_map(|_round| 0..NODES) {
            run.stop(node);
            run.start_nodes(&[node]);
            // No stopped node is still a member.
            until("one placement", LONG, || run.cluster.settled(&run.alive));
        }
    });
}

#[test]
#[ignore = "needs Docker"]
fn all_are_restarted_at_once() {
    let (run, trouble) = play("all are restarted at once", |run| {
        run.stop_all();
        run.start_nodes(&[4, 2, 0, 3, 1]);
    });
    assert!(
        trouble.is_empty(),
        "{trouble:?}\n{}",
        run.cluster.warnings()
    );
    // Every limit is used up long after the restart, so a lost count would be admitted again.
    for client in 0..CLIENTS {
        let admitted = run.load.look(|asked| {
            asked
                .iter()
                .filter(|it| it.client == client && it.is("allowed"))
                .count()
        });
        assert!(
            admitted as u64 <= LIMIT,
            "{}: {admitted} admitted",
            address(client)
        );
    }
}

#[test]
#[ignore = "needs Docker"]
fn one_node_returns_with_another_address() {
    scenario("one dies and comes back elsewhere", |run| {
        run.kill(&[2]);
        run.replace(2, 99, &[]);
        run.start_nodes(&[2]);
    });
}

#[test]
#[ignore = "needs Docker"]
fn a_disk_is_full() {
    let disk = Disk::new();
    scenario("a full disk, a pause and a crash", |run| {
        let volume = format!("{}:/var/lib/tollgate", disk.folder().display());
        run.stop(4);
        run.replace(4, 15, &["--volume", &volume]);
        run.start_nodes(&[4]);
        disk.fill();
        // The node rejoins under a new identity, which it cannot save.
        run.pause(4, FAULT);
        run.kill(&[4]);
        run.start_nodes(&[4]);
    });
}

/// Tests the checker itself, by removing counts without recording a fault.
#[test]
#[ignore = "needs Docker"]
fn the_checker_detects_lost_counts() {
    let (_run, trouble) = play("all counts are lost: to be found BROKEN", |run| {
        let mut node_client = run.cluster.node_client(0);
        for client in 0..CLIENTS {
            let path = format!("/v1/keys?limit=per-ip&attr.ip={}", address(client));
            let mut call = Call::read(&path).with_token(Some(&run.cluster.token));
            call.method = Method::DELETE;
            assert_eq!(node_client.status(call).unwrap(), 204);
        }
        run.kill(&[4]);
    });
    let is_found = |client: &u32| is_about(&trouble, *client);
    assert_eq!(
        (0..CLIENTS).filter(is_found).count(),
        CLIENTS as usize,
        "{trouble:?}"
    );
}

/// A small disk, until it is dropped.
#[derive(Debug)]
struct Disk(TempDir);

impl Disk {
    fn new() -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        let mount = ["-t", "tmpfs", "-o", "size=16m", "tollgate-chaos"];
        crate::engine::run(Command::new("mount").args(mount).arg(disk.0.path()));
        fs::create_dir(disk.folder()).unwrap();
        chown(disk.folder(), Some(65532), Some(65532)).unwrap();
        fs::set_permissions(disk.0.path(), fs::Permissions::from_mode(0o755)).unwrap();
        disk
    }

    /// The node's folder on it.
    fn folder(&self) -> PathBuf {
        self.0.path().join("data")
    }

    fn fill(&self) {
        let filled = fs::write(self.0.path().join("rubbish"), vec![0; 17 << 20]);
        assert!(filled.is_err(), "there is room still");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let unmounted = run_quietly(Command::new("umount").arg(self.0.path()));
        if !unmounted {
            print_line(&format!(
                "left behind: the disk at {}",
                self.0.path().display()
            ));
        }
    }
}

fn run_quietly(command: &mut Command) -> bool {
    command.output().is_ok_and(|told| told.status.success())
}
