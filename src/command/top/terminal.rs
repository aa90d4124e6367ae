//! Runs the terminal view: reads keys, refreshes, draws, and restores the terminal at the end.

use std::{
    io::{self, IsTerminal as _, Write as _},
    thread,
};

use ratatui::{
    Terminal,
    backend::TerminaBackend,
    termina::{
        Event, EventReader, PlatformTerminal, Terminal as _,
        escape::csi::{Csi, DecPrivateMode, DecPrivateModeCode, Mode},
        event::{KeyCode, KeyEvent, Modifiers},
    },
};
use tokio::sync::{mpsc, watch};

use super::{Period, Poller, snapshot::Snapshot, view::View};
use crate::command::signals::StopSignal;

/// The most key presses that wait to be handled.
const MAX_EVENTS: usize = 16;

const ALTERNATE_SCREEN: DecPrivateMode =
    DecPrivateMode::Code(DecPrivateModeCode::ClearAndEnableAlternateScreen);

/// A terminal in raw mode that shows the alternate screen. Dropping it restores both, and the cursor.
struct Screen(Terminal<TerminaBackend<PlatformTerminal>>);

/// Whether standard input and output are a terminal that can show the view.
pub(super) fn is_available() -> bool {
    io::stdin().is_terminal()
        && io::stdout().is_terminal()
        && std::env::var_os("TERM").is_none_or(|it| it != "dumb")
        && PlatformTerminal::new().is_ok_and(|it| it.get_dimensions().is_ok())
}

/// Shows `first` and the later snapshots until the user quits or a signal arrives.
pub(super) async fn run(poller: Poller, first: Snapshot, period: Period) -> io::Result<()> {
    let stop = StopSignal::new(false)?;
    let mut output = PlatformTerminal::new()?;
    output.enter_raw_mode()?;
    let events = read_events(output.event_reader())?;
    let mut screen = Screen(Terminal::new(TerminaBackend::new(output))?);
    let enter = Csi::Mode(Mode::SetDecPrivateMode(ALTERNATE_SCREEN));
    write!(screen.0.backend_mut(), "{enter}")?;
    interact(screen, events, poller, View::new(first, period), stop).await
}

impl Drop for Screen {
    fn drop(&mut self) {
        let leave = Csi::Mode(Mode::ResetDecPrivateMode(ALTERNATE_SCREEN));
        // This fails only if the terminal is gone.
        drop(write!(self.0.backend_mut(), "{leave}"));
    }
}

async fn interact(
    mut screen: Screen,
    mut events: mpsc::Receiver<io::Result<Event>>,
    mut poller: Poller,
    mut view: View,
    mut stop: StopSignal,
) -> io::Result<()> {
    let (period, mut wanted) = watch::channel(view.period());
    let (results, mut refreshes) = mpsc::channel(1);
    // Refreshes run beside the loop below, so that `q` works while the node does not respond.
    let mut refreshing = Box::pin(async move {
        loop {
            tokio::select! {
                () = poller.tick() => {}
                _ = wanted.changed() => {}
            }
            let period = *wanted.borrow_and_update();
            drop(results.send((period, poller.poll(period).await)).await);
        }
    });
    loop {
        screen
            .0
            .draw(|frame| view.render(frame.area(), frame.buffer_mut()))?;
        tokio::select! {
            () = stop.received() => return Ok(()),
            () = &mut refreshing => return Ok(()),
            Some((period, result)) = refreshes.recv() => view.handle_refresh(period, result),
            Some(event) = events.recv() => {
                // After any other event, such as a resize, drawing again is enough.
                if let Event::Key(key) = event? {
                    if quits(key) {
                        return Ok(());
                    }
                    view.handle_key(key.code);
                }
            }
        }
        period.send_if_modified(|it| std::mem::replace(it, view.period()) != *it);
    }
}

/// In raw mode, Ctrl-C is a key and not a signal.
fn quits(key: KeyEvent) -> bool {
    let is_interrupt = key.code == KeyCode::Char('c') && key.modifiers == Modifiers::CONTROL;
    is_interrupt || matches!(key.code, KeyCode::Char('q' | 'Q') | KeyCode::Escape)
}

/// The thread is detached, because a read cannot be cancelled.
fn read_events(reader: EventReader) -> io::Result<mpsc::Receiver<io::Result<Event>>> {
    let (sender, events) = mpsc::channel(MAX_EVENTS);
    thread::Builder::new()
        .name("keyboard".to_owned())
        .spawn(move || while sender.blocking_send(reader.read(|_| true)).is_ok() {})?;
    Ok(events)
}
