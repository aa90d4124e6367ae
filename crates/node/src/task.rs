//! Spawns background tasks, and notices when a node loses one that it cannot work without.

use std::{pin::Pin, thread};

use thiserror::Error;
use tokio::task::JoinHandle;

use crate::watch;

type BoxedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Like [`tokio::spawn`], which compiles about 20 kB of code for each type of future. Costs one more allocation, so
/// checks do not use it.
pub fn spawn_boxed(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(Box::pin(task) as BoxedTask)
}

/// Records the failure of a task without which a node would stay ready but stop counting
/// correctly. Clones share the record.
///
/// The tasks also end when the node stops, so the record means nothing once a stop has begun.
#[derive(Clone, Debug, Default)]
pub struct EssentialTasks(watch::Sender<Option<TaskFailure>>);

impl EssentialTasks {
    /// Wraps a task that must run for as long as the node.
    pub fn watch(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> BoxedTask {
        self.guard(name, Lifespan::Node).wrap(Box::pin(task))
    }

    /// Wraps a task that may finish or be aborted, but must not panic.
    pub(crate) fn watch_for_panic(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> BoxedTask {
        self.guard(name, Lifespan::Shorter).wrap(Box::pin(task))
    }

    /// As [`watch`](Self::watch), for the body of a thread.
    pub fn watch_thread<F: FnOnce()>(&self, name: &'static str, work: F) -> impl FnOnce() + use<F> {
        let guard = self.guard(name, Lifespan::Node);
        move || {
            guard.panic_if_sabotaged();
            work();
            drop(guard);
        }
    }

    /// Waits until a task has failed.
    pub async fn failed(&self) {
        drop(self.0.subscribe().wait_for(Option::is_some).await);
    }

    /// The first task that panicked, or else the first that ended. A panic closes the task's
    /// channels before it is recorded, so the tasks that depend on it can end first.
    pub fn failure(&self) -> Option<TaskFailure> {
        *self.0.borrow()
    }

    fn guard(&self, name: &'static str, lifespan: Lifespan) -> Guard {
        Guard {
            tasks: self.clone(),
            name,
            lifespan,
        }
    }
}

/// An essential task has stopped. The node must stop too, and can be restarted.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the {name} task stopped unexpectedly; this is a bug in Tollgate, see the log")]
pub struct TaskFailure {
    pub name: &'static str,
    pub has_panicked: bool,
}

/// Records a failure when it is dropped.
struct Guard {
    tasks: EssentialTasks,
    name: &'static str,
    lifespan: Lifespan,
}

#[derive(PartialEq, Eq)]
enum Lifespan {
    Node,
    Shorter,
}

impl Guard {
    fn wrap(self, task: BoxedTask) -> BoxedTask {
        Box::pin(async move {
            self.panic_if_sabotaged();
            task.await;
            drop(self);
        })
    }

    /// Lets a test of a debug build make the task panic.
    fn panic_if_sabotaged(&self) {
        debug_assert!(
            std::env::var_os("TOLLGATE_TEST_PANIC").is_none_or(|name| name != self.name),
            "TOLLGATE_TEST_PANIC names this task"
        );
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let has_panicked = thread::panicking();
        if !has_panicked && self.lifespan == Lifespan::Shorter {
            return;
        }
        let name = self.name;
        self.tasks.0.send_modify(|failure| {
            if failure.is_none_or(|first| has_panicked && !first.has_panicked) {
                *failure = Some(TaskFailure { name, has_panicked });
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::task::yield_now;

    use super::{EssentialTasks, TaskFailure};

    #[tokio::test]
    async fn a_task_that_ends_is_a_failure_and_a_panic_replaces_it() {
        let tasks = EssentialTasks::default();
        tokio::spawn(tasks.watch("running", pending()));
        tokio::spawn(tasks.watch("ending", async {}));
        tasks.failed().await;
        let failure = |name, has_panicked| Some(TaskFailure { name, has_panicked });
        assert_eq!(tasks.failure(), failure("ending", false));

        for name in ["first", "second"] {
            let panicking = tasks.watch_for_panic(name, async {
                yield_now().await;
                panic!("a bug");
            });
            tokio::spawn(panicking).await.unwrap_err();
        }
        assert_eq!(tasks.failure(), failure("first", true));
    }

    #[tokio::test]
    async fn a_shorter_task_may_finish_or_be_aborted() {
        let tasks = EssentialTasks::default();
        let aborted = tokio::spawn(tasks.watch_for_panic("aborted", pending()));
        let finished = tokio::spawn(tasks.watch_for_panic("finished", async {}));
        finished.await.unwrap();
        aborted.abort();
        aborted.await.unwrap_err();
        assert_eq!(tasks.failure(), None);
    }
}
