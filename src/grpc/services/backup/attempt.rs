//! Observes a state while it writes itself into a backup, so that its own errors are not taken for those of the file.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use crate::state_machine::Frozen;

/// What the state has done for one backup.
#[derive(Default)]
pub(super) struct Attempt {
    has_begun: AtomicBool,
    /// Set only if every write to the file has succeeded.
    state_error: OnceLock<String>,
}

impl Attempt {
    pub(super) fn observe(self: &Arc<Self>, state: Box<dyn Frozen>) -> Box<dyn Frozen> {
        let attempt = Arc::clone(self);
        Box::new(Observed { state, attempt })
    }

    /// Whether the state was asked to write itself. An attempt that fails earlier is cheap to repeat.
    pub(super) fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed)
    }

    pub(super) fn state_error(&self) -> Option<&str> {
        self.state_error.get().map(String::as_str)
    }
}

struct Observed {
    state: Box<dyn Frozen>,
    attempt: Arc<Attempt>,
}

impl Frozen for Observed {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let Self { state, attempt } = *self;
        attempt.has_begun.store(true, Ordering::Relaxed);
        let mut file = Output { out, failed: false };
        match state.write(&mut file) {
            Err(error) if !file.failed => {
                attempt.state_error.get_or_init(|| error.to_string());
                Err(error)
            }
            written => written,
        }
    }
}

struct Output<'a> {
    out: &'a mut dyn Write,
    failed: bool,
}

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes).inspect_err(|_| self.failed = true)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush().inspect_err(|_| self.failed = true)
    }
}
