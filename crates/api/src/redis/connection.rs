//! The I/O of one connection: buffers, backpressure, timeouts and shutdown. An idle connection has no timer.

use std::{io, pin::Pin, time::Duration};

use futures_util::{FutureExt as _, future::OptionFuture};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, WriteHalf},
    sync::watch,
    task::yield_now,
    time::{Sleep, sleep, timeout},
};

use super::{
    Redis,
    reply::{CommandError, Replies},
    session::Session,
};
use crate::front_end::{ByteStream, Stage, close_in_stages};

const READ_BYTES: usize = 16 << 10;
const FIRST_READ_BYTES: usize = 512;
/// Reading stops at this many bytes of unsent replies, or earlier if the request budget is exhausted. It continues
/// below that, because many clients write a whole pipeline before they read.
const MAX_UNSENT: usize = 1 << 20;
/// Other tasks get a turn after a batch of this many bytes.
const YIELD_BYTES: usize = 4 << 10;
/// The time to complete a command once it has begun, and to continue a large transaction.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may leave its replies unread.
const WRITE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long input is discarded before closing.
const LINGER: Duration = Duration::from_millis(250);

pub(super) async fn serve(
    stream: Box<dyn ByteStream>,
    mut session: Session<'_>,
    redis: &Redis,
    stage: &mut watch::Receiver<Stage>,
) -> io::Result<()> {
    let (mut reader, half) = tokio::io::split(stream);
    let mut writer = Writer {
        half,
        is_flushed: true,
    };
    let (mut input, mut output) = (Vec::new(), Replies::default());
    let mut command_deadline: Option<Pin<Box<Sleep>>> = None;
    let mut expects_input = true;
    let (mut incomplete, mut unsent) = (
        redis.config.budget.reservation(),
        redis.config.budget.reservation(),
    );
    let mut has_room =
        |output: &Replies| unsent.overdraw(output.0.len()) && output.0.len() < MAX_UNSENT;
    loop {
        let mut may_answer = has_room(&output);
        while !input.is_empty() && may_answer {
            let _in_progress = redis.pacer.start().await;
            let consumed = session.answer(&input, &mut output).await;
            if consumed == 0 {
                break;
            }
            consume(&mut input, consumed);
            incomplete.release();
            may_answer = has_room(&output);
            command_deadline = None;
            if consumed >= YIELD_BYTES {
                yield_now().await;
            }
        }
        let may_read = expects_input && !session.is_closed() && may_answer;
        if may_read && let Err(error) = incomplete.resize(input.len()) {
            session.fail(&error.into(), &mut output);
            input = Vec::new();
            continue;
        }
        let must_write = !output.0.is_empty() || !writer.is_flushed;
        if !may_read && !must_write {
            break;
        }
        let is_incomplete = !input.is_empty() || session.has_large_transaction();
        if may_read && is_incomplete && command_deadline.is_none() {
            command_deadline = Some(Box::pin(sleep(COMMAND_TIMEOUT)));
        }
        input.reserve(read_size(&input));
        tokio::select! {
            biased;
            written = writer.write(&output.0), if must_write => consume(&mut output.0, written?),
            read = reader.read_buf(&mut input), if may_read => {
                // A busy client must not hide the drain.
                expects_input = read? > 0 && matches!(stage.has_changed(), Ok(false));
            }
            Some(()) = OptionFuture::from(command_deadline.as_mut()), if may_read => {
                session.fail(&CommandError::TimedOut, &mut output);
            }
            changed = stage.changed() => {
                if changed.is_err() || *stage.borrow() == Stage::Closing {
                    return Ok(());
                }
                expects_input = false;
            }
        }
    }
    drop((input, incomplete));
    close_in_stages(reader.unsplit(writer.half), u64::MAX, sleep(LINGER)).await
}

/// The sending side. TLS accepts more bytes than the socket has room for, and sends them only when it is flushed.
struct Writer {
    half: WriteHalf<Box<dyn ByteStream>>,
    is_flushed: bool,
}

impl Writer {
    /// Flushes earlier bytes if any are left, and otherwise writes some of `bytes`. Cancel safe.
    async fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_flushed {
            timeout(WRITE_TIMEOUT, self.half.flush()).await??;
            self.is_flushed = true;
            return Ok(0);
        }
        let written = timeout(WRITE_TIMEOUT, self.half.write(bytes)).await??;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.is_flushed = self.half.flush().now_or_never().transpose()?.is_some();
        Ok(written)
    }
}

/// A connection that sends single commands never gets a large buffer, which it would keep while idle.
const fn read_size(unanswered: &[u8]) -> usize {
    match unanswered {
        [] => FIRST_READ_BYTES,
        [_, ..] => READ_BYTES,
    }
}

/// Removes the first bytes of a buffer. Once it is empty, the memory of a large pipeline is released.
fn consume(buffer: &mut Vec<u8>, bytes: usize) {
    buffer.drain(..bytes);
    if buffer.is_empty() {
        buffer.shrink_to(2 * READ_BYTES);
    }
}
