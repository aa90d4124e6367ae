//! Starts processes, sends them signals, and reads their memory use.

use std::{
    fs,
    process::{Child, Command, ExitStatus},
    time::Duration,
};

use rustix::process;

use super::until;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    Kill,
    Stop,
    Continue,
    Terminate,
    Hangup,
    User1,
}

/// After `Stop`, waits until every thread has stopped. Until then, the process can still answer.
pub(crate) fn send_signal(process_id: u32, signal: Signal) {
    assert!(try_signal(process_id, signal), "{signal:?} to {process_id}");
    if signal == Signal::Stop {
        until("the process has stopped", Duration::from_secs(60), || {
            (!has_running_thread(process_id)).then_some(())
        });
    }
}

/// False if the system does not report threads.
#[cfg(target_os = "linux")]
fn has_running_thread(process_id: u32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{process_id}/task")) else {
        return false;
    };
    threads
        .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("status")).ok())
        .any(|status| !status.contains("\nState:\tT"))
}

#[cfg(not(target_os = "linux"))]
fn has_running_thread(process_id: u32) -> bool {
    state_and_command(process_id).starts_with(|state| state != 'T')
}

/// A line of `ps`, which is empty if the process does not exist.
#[cfg(not(target_os = "linux"))]
pub(super) fn state_and_command(process_id: u32) -> String {
    let mut ps = Command::new("ps");
    ps.args(["-ww", "-o", "state=", "-o", "command=", "-p"]);
    let output = ps.arg(process_id.to_string()).output().unwrap();
    super::text(&output.stdout).trim().to_owned()
}

/// Signals a process that may have exited. Returns whether it existed.
pub(crate) fn try_signal(process_id: u32, signal: Signal) -> bool {
    let signal = match signal {
        Signal::Kill => process::Signal::KILL,
        Signal::Stop => process::Signal::STOP,
        Signal::Continue => process::Signal::CONT,
        Signal::Terminate => process::Signal::TERM,
        Signal::Hangup => process::Signal::HUP,
        Signal::User1 => process::Signal::USR1,
    };
    let id = process::Pid::from_raw(process_id.cast_signed()).unwrap();
    process::kill_process(id, signal).is_ok()
}

/// The resident memory of a process; `None` if the system does not report it.
pub(crate) fn resident_bytes(process_id: u32) -> Option<u64> {
    status_bytes(process_id, "VmRSS:")
}

pub(crate) fn private_bytes(process_id: u32) -> Option<u64> {
    status_bytes(process_id, "RssAnon:")
}

pub(crate) fn peak_resident_bytes(process_id: u32) -> Option<u64> {
    status_bytes(process_id, "VmHWM:")
}

fn status_bytes(process_id: u32, field: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{process_id}/status")).ok()?;
    let line = status.lines().find(|line| line.starts_with(field))?;
    let kilobytes: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(kilobytes * 1024)
}

/// Allows for the node's own limit of ten seconds, on a busy host.
pub(super) const STOP_DEADLINE: Duration = Duration::from_secs(60);

/// A child process that is killed on drop.
#[derive(Debug)]
pub(crate) struct Process(pub(crate) Child);

impl Process {
    pub(crate) fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().unwrap())
    }

    /// Stops it gracefully.
    pub(crate) fn terminate(&mut self) -> ExitStatus {
        send_signal(self.0.id(), Signal::Terminate);
        until("the process exits", STOP_DEADLINE, || {
            self.0.try_wait().unwrap()
        })
    }

    #[track_caller]
    pub(crate) fn stop(mut self) {
        assert!(self.terminate().success());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
