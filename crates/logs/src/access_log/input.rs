//! Opens a file or standard input as text, and splits it into lines of bounded length.
//!
//! Decompresses gzip and decodes UTF-16. Corrupt content is reported as [`ErrorKind::InvalidData`].

use std::{
    fmt,
    fs::File,
    io::{self, BufRead, BufReader, Cursor, ErrorKind, Read},
    path::Path,
};

use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;
use indicatif::ProgressBar;

use super::{MAX_LINE, text::decode};

/// Reading stops after this many bytes without a line break, since the line may never end.
const MAX_UNBROKEN: usize = 16 << 20;
/// Bytes that format detection sees. One overlong line does not fill them.
const HEAD_BYTES: usize = 4 * MAX_LINE;
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// Other archive formats: offset and bytes of the signature, name, and a command that unpacks them.
const OTHER_ARCHIVES: [(usize, &[u8], &str, &str); 6] = [
    (0, b"\x28\xb5\x2f\xfd", "zstd", "zstd -dc"),
    (0, b"\xfd7zXZ\0", "xz", "xz -dc"),
    (4, b"1AY&SY", "bzip2", "bzip2 -dc"),
    (0, b"PK\x03\x04", "zip", "unzip -p"),
    (257, b"ustar\0", "tar", "tar -xOf"),
    (257, b"ustar  \0", "tar", "tar -xOf"),
];

/// An open log.
#[derive(Debug)]
pub(super) struct Input {
    /// A copy of the start of the text, for format detection.
    pub(super) head: String,
    /// The whole text.
    pub(super) text: BufReader<Text>,
}

impl Input {
    /// Opens `path`, or standard input for `-`. Advances `progress` by the stored bytes that are read.
    pub(super) fn open(path: &Path, progress: &ProgressBar) -> io::Result<Self> {
        let input = Self::open_text(path, progress, "--log -")?;
        if input.head.len() >= HEAD_BYTES && !input.head.contains('\n') {
            return Err(invalid(format!(
                "the first line is longer than {} KiB; expected one request per line",
                HEAD_BYTES >> 10
            )));
        }
        Ok(input)
    }

    /// `stdin_argument` is how the command reads standard input.
    fn open_text(path: &Path, progress: &ProgressBar, stdin_argument: &str) -> io::Result<Self> {
        let stored: Box<dyn Read + Send + Sync> = if is_stdin(path) {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(path)?)
        };
        let (magic, mut bytes) = peek(progress.wrap_read(stored), GZIP_MAGIC.len())?;
        if magic == GZIP_MAGIC {
            bytes = Box::new(Gzip(MultiGzDecoder::new(bytes)));
        }
        let decoded = DecodeReaderBytesBuilder::new()
            .utf8_passthru(true)
            .strip_bom(true)
            .build(bytes);
        let (head, source) = peek(decoded, HEAD_BYTES)?;
        for (offset, magic, name, command) in OTHER_ARCHIVES {
            if head.get(offset..).is_some_and(|it| it.starts_with(magic)) {
                return Err(invalid(format!(
                    "{name} archives are not supported; pipe `{command} FILE` into `{stdin_argument}`"
                )));
            }
        }
        let has_newline = head.contains(&b'\n');
        let breaks_at_cr = !has_newline && head.contains(&b'\r');
        let mut head = decode(&head).into_owned();
        if breaks_at_cr {
            head = head.replace('\r', "\n");
        }
        let text = Text {
            source,
            breaks_at_cr,
            unbroken: 0,
        };
        Ok(Self {
            head,
            text: BufReader::with_capacity(MAX_LINE, text),
        })
    }

    /// Whether the log holds nothing but white space.
    pub(super) fn is_blank(&self) -> bool {
        self.head.len() < HEAD_BYTES && self.head.trim().is_empty()
    }
}

/// Opens a file, or standard input for `-`, as text with lines of at most 16 MiB. It may be gzip or UTF-16.
///
/// # Errors
/// Any I/O error, or content that is not such text.
pub fn open_text(path: &Path) -> io::Result<impl BufRead + use<>> {
    Ok(Input::open_text(path, &ProgressBar::hidden(), "tollgate usage -")?.text)
}

/// Whether `path` stands for standard input.
pub(super) fn is_stdin(path: &Path) -> bool {
    path == Path::new("-")
}

/// The stored size of a log in bytes; 0 for a pipe.
pub(super) fn stored_size(path: &Path) -> io::Result<u64> {
    if is_stdin(path) {
        return Ok(0);
    }
    Ok(path.metadata()?.len())
}

/// Decoded text whose lines end in `\n` and are at most [`MAX_UNBROKEN`] bytes long.
pub(super) struct Text {
    source: Box<dyn Read + Send + Sync>,
    breaks_at_cr: bool,
    unbroken: usize,
}

impl Read for Text {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.source.read(buffer)?;
        let (filled, _) = buffer.split_at_mut(length);
        if self.breaks_at_cr {
            for byte in filled.iter_mut().filter(|byte| **byte == b'\r') {
                *byte = b'\n';
            }
        }
        let after_break = filled.iter().rev().position(|byte| *byte == b'\n');
        self.unbroken = after_break.unwrap_or(self.unbroken + length);
        if self.unbroken > MAX_UNBROKEN {
            return Err(invalid(format!(
                "a line is longer than {} MiB; expected one request per line",
                MAX_UNBROKEN >> 20
            )));
        }
        Ok(length)
    }
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Text").finish_non_exhaustive()
    }
}

/// A gzip decoder whose errors name the cause.
struct Gzip<R>(MultiGzDecoder<R>);

impl<R: Read> Read for Gzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| {
            if error.raw_os_error().is_some() {
                error
            } else if error.kind() == ErrorKind::UnexpectedEof {
                invalid("the gzip archive is truncated".to_owned())
            } else {
                invalid(format!("the gzip archive is corrupt: {error}"))
            }
        })
    }
}

/// Returns the first `length` bytes, and a reader that still yields them.
fn peek(
    mut reader: impl Read + Send + Sync + 'static,
    length: usize,
) -> io::Result<(Vec<u8>, Box<dyn Read + Send + Sync>)> {
    let mut head = Vec::new();
    (&mut reader).take(length as u64).read_to_end(&mut head)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(reader))))
}

fn invalid(message: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message)
}

/// Reads a log line by line, holding at most one line of bounded length in memory.
#[derive(Debug)]
pub struct Lines<R> {
    reader: R,
    position: u64,
    number: u64,
    max_length: usize,
}

impl Lines<BufReader<File>> {
    /// Opens a log, and also returns its size in bytes, which is 0 for a pipe.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn open(path: &Path) -> io::Result<(Self, u64)> {
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        Ok((Self::new(BufReader::new(file)), length))
    }
}

impl<R: BufRead> Lines<R> {
    /// Reads lines of up to [`MAX_LINE`] bytes from `reader`.
    pub const fn new(reader: R) -> Self {
        Self::with_max_length(reader, MAX_LINE)
    }

    /// Reads lines of up to `max_length` bytes from `reader`.
    pub const fn with_max_length(reader: R, max_length: usize) -> Self {
        Self {
            reader,
            position: 0,
            number: 0,
            max_length,
        }
    }

    /// The number of bytes read so far.
    pub const fn position(&self) -> u64 {
        self.position
    }

    /// The next non-empty line and its number, from 1; `None` at the end. A longer line than
    /// the maximum is truncated.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn next_line(&mut self) -> io::Result<Option<(u64, String)>> {
        loop {
            let mut line = Vec::new();
            let read = (&mut self.reader)
                .take(self.max_length as u64)
                .read_until(b'\n', &mut line)?;
            if read == 0 {
                return Ok(None);
            }
            self.number = self.number.saturating_add(1);
            self.position = self.position.saturating_add(read as u64);
            if line.last() != Some(&b'\n') {
                let skipped = self.reader.skip_until(b'\n')?;
                self.position = self.position.saturating_add(skipped as u64);
            }
            let text = decode(&line);
            let text = text.trim_end_matches(['\r', '\n']);
            if !text.is_empty() {
                return Ok(Some((self.number, text.to_owned())));
            }
        }
    }
}
