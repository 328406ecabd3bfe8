//! Log output on standard error, written by a thread of its own.
//!
//! Threads of the node hand over a line and never wait for the reader of standard error, except briefly when they
//! panic. Lines beyond the capacity are dropped, and their number is logged once writing continues. Warnings and
//! errors have a capacity of their own, so that a flood of other lines does not displace them. Standard error stays
//! in blocking mode, since other processes may share it.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, IsTerminal, Write};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tracing::subscriber::NoSubscriber;
use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::FmtSpan;

use super::failure::{Context, Failure};

/// Bytes of waiting lines of each severity.
const CAPACITY: usize = 1 << 20;
/// How long the end of the process, or a panic, waits for the last lines to be written.
const LAST_LINES: Duration = Duration::from_secs(1);

static QUEUE: Queue = Queue::new();

/// How events are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Format {
    /// For people.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Parses a filter of events, such as `info` or `conveyor_raft=debug`.
pub(crate) fn filter(text: &str) -> Result<EnvFilter, Failure> {
    EnvFilter::builder().parse(text).context(format!("{text:?} is not a log filter"))
}

/// Logs events that pass `filter`, and panics of any thread, unless the host has installed a subscriber.
pub(crate) fn init(filter: EnvFilter, format: Format) -> Result<(), Failure> {
    if tracing::dispatcher::get_default(|dispatch| !dispatch.is::<NoSubscriber>()) {
        return Ok(());
    }

    let resumed = |dropped| tracing::warn!(dropped, "log lines were dropped: standard error was blocked");
    std::thread::Builder::new()
        .name("log".to_owned())
        .spawn(move || QUEUE.write_to(&mut io::stderr(), resumed))
        .context("cannot start the log thread")?;
    QUEUE.lock().started = true;

    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // The library's spans are the stages of a command: only their durations are of interest.
        .with_span_events(FmtSpan::CLOSE)
        .with_writer(&QUEUE)
        .with_ansi(io::stderr().is_terminal());
    // This fails if the host has a logger of the crate `log`, but only after it has installed the subscriber.
    let _ = match format {
        Format::Text => builder.try_init(),
        Format::Json => builder.json().try_init(),
    };

    std::panic::set_hook(Box::new(|panic| {
        let why = panic.payload_as_str().unwrap_or("unknown cause");
        let at = panic.location().map(ToString::to_string).unwrap_or_default();
        let backtrace = Backtrace::capture();
        match backtrace.status() {
            BacktraceStatus::Captured => tracing::error!(why, at, %backtrace, "a thread panicked"),
            _ => tracing::error!(why, at, "a thread panicked"),
        }
        if !tracing::enabled!(Level::ERROR) {
            // A filter for other modules must not hide a panic.
            let line = format!("a thread panicked at {at}: {why}\n");
            QUEUE.push(Severity::High, line.as_bytes());
        }
        // A panic while another one unwinds aborts the process right after this.
        QUEUE.flush(LAST_LINES);
    }));
    Ok(())
}

/// Prints the reason why the program ends, behind all log lines.
pub(crate) fn print_error(failure: &Failure) {
    let line = format!("error: {failure}\n");
    if QUEUE.lock().started {
        QUEUE.push_last(line.into_bytes());
    } else {
        // Without a reader there is no way to report the error.
        let _ = io::stderr().write_all(line.as_bytes());
    }
}

/// Waits for the last lines when it is dropped, also by a panic, but not for long.
pub(crate) struct FlushOnDrop;

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        QUEUE.flush(LAST_LINES);
    }
}

#[derive(Clone, Copy)]
enum Severity {
    Low,
    /// Warnings and errors.
    High,
}

struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    lines: VecDeque<(Severity, Vec<u8>)>,
    /// Bytes of `lines` by severity.
    bytes: [usize; 2],
    dropped: u64,
    started: bool,
    /// The thread is writing a line that is no longer in `lines`.
    writing: bool,
}

impl Queue {
    const fn new() -> Self {
        Self {
            state: Mutex::new(State {
                lines: VecDeque::new(),
                bytes: [0; 2],
                dropped: 0,
                started: false,
                writing: false,
            }),
            changed: Condvar::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, severity: Severity, line: &[u8]) {
        let mut state = self.lock();
        if state.bytes[severity as usize] >= CAPACITY {
            state.dropped += 1;
            return;
        }
        state.bytes[severity as usize] += line.len();
        state.lines.push_back((severity, line.to_vec()));
        self.changed.notify_all();
    }

    /// Queues the last line of the process, also beyond the capacity.
    fn push_last(&self, line: Vec<u8>) {
        let mut state = self.lock();
        state.bytes[Severity::High as usize] += line.len();
        state.lines.push_back((Severity::High, line));
        self.changed.notify_all();
    }

    /// Writes lines for ever. `resumed` gets the number of lines that were lost before a write that succeeded.
    fn write_to(&self, out: &mut impl Write, resumed: impl Fn(u64)) {
        loop {
            let state = self.lock();
            let waited = self.changed.wait_while(state, |state| state.lines.is_empty());
            let mut state = waited.unwrap_or_else(PoisonError::into_inner);
            let Some((severity, line)) = state.lines.pop_front() else {
                continue;
            };
            state.bytes[severity as usize] -= line.len();
            state.writing = true;
            drop(state);

            let written = out.write_all(&line);
            let mut state = self.lock();
            state.writing = false;
            let dropped = match written {
                Ok(()) => std::mem::take(&mut state.dropped),
                // The reader is gone; another one may come.
                Err(_) => {
                    state.dropped += 1;
                    0
                }
            };
            drop(state);

            self.changed.notify_all();
            if dropped > 0 {
                resumed(dropped);
            }
        }
    }

    fn flush(&self, timeout: Duration) {
        let busy = |state: &mut State| state.writing || !state.lines.is_empty();
        let _ = self.changed.wait_timeout_while(self.lock(), timeout, busy);
    }
}

/// Takes the lines of one event, which arrive in one piece.
struct EventWriter(&'static Queue, Severity);

impl Write for EventWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.push(self.1, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for &'static Queue {
    type Writer = EventWriter;

    fn make_writer(&'a self) -> EventWriter {
        EventWriter(self, Severity::Low)
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> EventWriter {
        if *event.level() <= Level::WARN { EventWriter(self, Severity::High) } else { EventWriter(self, Severity::Low) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Blocks each write until the test takes its line.
    struct Pipe(mpsc::SyncSender<Vec<u8>>);

    impl Write for Pipe {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.0.send(line.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn queue(out: mpsc::SyncSender<Vec<u8>>) -> (&'static Queue, mpsc::Receiver<u64>) {
        let queue: &'static Queue = Box::leak(Box::new(Queue::new()));
        let (resumed, reported) = mpsc::channel();
        std::thread::spawn(move || {
            queue.write_to(&mut Pipe(out), |dropped| {
                let _ = resumed.send(dropped);
            });
        });
        (queue, reported)
    }

    #[test]
    fn a_blocked_reader_blocks_no_thread_and_errors_have_their_own_room() {
        let (out, lines) = mpsc::sync_channel(0);
        let (queue, reported) = queue(out);
        let long = vec![b'i'; CAPACITY / 4];
        for _ in 0..10 {
            queue.push(Severity::Low, &long);
        }
        queue.push(Severity::High, b"error");
        let dropped = queue.lock().dropped;
        assert!((5..=6).contains(&dropped), "{dropped}");
        queue.flush(Duration::from_millis(10));
        let kept = 10 - dropped as usize;
        let read: Vec<_> = lines.iter().take(kept + 1).collect();
        assert_eq!(read.last().map(Vec::as_slice), Some(&b"error"[..]));
        assert_eq!(reported.recv(), Ok(dropped));
    }

    #[test]
    fn the_reason_of_the_end_is_written_after_a_flood_of_errors() {
        let (out, lines) = mpsc::sync_channel(0);
        let (queue, _reported) = queue(out);
        for _ in 0..3 {
            queue.push(Severity::High, &vec![b'e'; CAPACITY]);
        }
        queue.push_last(b"reason".to_vec());
        let reason = lines.iter().find(|line| line.len() < CAPACITY);
        assert_eq!(reason.as_deref(), Some(&b"reason"[..]));
    }

    #[test]
    fn a_reader_that_is_gone_costs_lines_only() {
        let (out, lines) = mpsc::sync_channel(0);
        drop(lines);
        let (queue, _told) = queue(out);
        queue.push(Severity::High, b"lost");
        queue.flush(Duration::from_secs(10));
        let state = queue.lock();
        assert_eq!((state.dropped, state.lines.len()), (1, 0));
    }
}
