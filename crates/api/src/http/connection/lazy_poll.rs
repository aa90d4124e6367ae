//! Polls a future only when its own waker has fired.
//!
//! A connection's task wakes for every request, but its timer and shutdown signal rarely fire.
//! Polling them on every wake would cost more than the check itself.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

/// Wraps a future, and skips the polls that were meant for other futures of the same task.
#[derive(Debug)]
pub(super) struct LazyPoll<'f, F> {
    future: Pin<&'f mut F>,
    flag: Option<Arc<WakeFlag>>,
}

impl<'f, F: Future> LazyPoll<'f, F> {
    pub(super) const fn new(future: Pin<&'f mut F>) -> Self {
        Self { future, flag: None }
    }
}

impl<F: Future> Future for LazyPoll<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let task = context.waker();
        let flag = match &self.flag {
            Some(flag) if flag.task.will_wake(task) => {
                if !flag.is_woken.load(Ordering::Acquire) {
                    return Poll::Pending;
                }
                Arc::clone(flag)
            }
            // The first poll, or the first by another task.
            Some(_) | None => Arc::new(WakeFlag::new(task)),
        };
        // Clear the flag before polling, so that a wake during the poll is not lost.
        flag.is_woken.swap(false, Ordering::AcqRel);
        self.flag = Some(Arc::clone(&flag));
        let waker = Waker::from(flag);
        self.future.as_mut().poll(&mut Context::from_waker(&waker))
    }
}

/// The inner future's waker. Records the wake and passes it on to the task.
#[derive(Debug)]
struct WakeFlag {
    is_woken: AtomicBool,
    task: Waker,
}

impl WakeFlag {
    fn new(task: &Waker) -> Self {
        Self {
            is_woken: AtomicBool::new(false),
            task: task.clone(),
        }
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use std::{
        cell::{Cell, RefCell},
        future::poll_fn,
        pin::{Pin, pin},
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering},
        },
        task::{Context, Poll, Wake, Waker},
    };

    use super::LazyPoll;

    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn poll<F: Future>(lazy: &mut LazyPoll<'_, F>, task: &Arc<Task>) -> Poll<F::Output> {
        let waker = Waker::from(Arc::clone(task));
        Pin::new(lazy).poll(&mut Context::from_waker(&waker))
    }

    #[test]
    fn the_future_is_polled_only_after_a_wake() {
        let (polls, kept) = (Cell::new(0), RefCell::new(None));
        let mut future = pin!(poll_fn(|context| {
            polls.set(polls.get() + 1);
            match polls.get() {
                // Wakes itself during the poll.
                2 => context.waker().wake_by_ref(),
                3 => drop(kept.replace(Some(context.waker().clone()))),
                5 => return Poll::Ready(()),
                _ => {}
            }
            Poll::Pending
        }));
        let mut lazy = LazyPoll::new(future.as_mut());
        let (first, second) = (Arc::new(Task::default()), Arc::new(Task::default()));
        let mut check = |task: &Arc<Task>, outcome, polled| {
            assert_eq!((poll(&mut lazy, task), polls.get()), (outcome, polled));
        };
        check(&first, Poll::Pending, 1);
        check(&first, Poll::Pending, 1);
        // A poll by another task must reach the future, to register that task's waker.
        check(&second, Poll::Pending, 2);
        assert_eq!(second.0.load(Ordering::Relaxed), 1);
        check(&second, Poll::Pending, 3);
        check(&second, Poll::Pending, 3);
        let waker = kept.take().unwrap();
        waker.wake_by_ref();
        check(&second, Poll::Pending, 4);
        waker.wake();
        assert_eq!(second.0.load(Ordering::Relaxed), 3);
        check(&second, Poll::Ready(()), 5);
        assert_eq!(first.0.load(Ordering::Relaxed), 0);
    }
}
