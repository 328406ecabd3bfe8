//! Keeps a panic in the user's code from ending a thread of the node.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A method of the state machine has panicked.
#[derive(Debug, thiserror::Error)]
#[error("`{method}` failed: {text}")]
pub(crate) struct Panicked {
    method: &'static str,
    text: String,
}

impl Panicked {
    /// What the sender of a command is told. The text of the panic can quote any value, so it stays in the log.
    pub(crate) fn without_text(&self) -> String {
        format!("`{}` failed: it panicked; see the log of the node", self.method)
    }
}

/// Calls a method of the state machine that cannot change the state, so that the node may go on after its panic.
#[inline]
pub(crate) fn guarded<T>(method: &'static str, call: impl FnOnce() -> T) -> Result<T, Panicked> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| logged(method, panic))
}

#[cold]
fn logged(method: &'static str, panic: Box<dyn Any + Send>) -> Panicked {
    let text = panic_text(&panic);
    tracing::error!(method, why = text, "a method of the state machine failed");
    Panicked { method, text }
}

/// The message of a state machine's panic.
pub(crate) fn panic_text(panic: &Box<dyn Any + Send>) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    let text = text.or_else(|| panic.downcast_ref::<String>().cloned());
    format!("it panicked: {}", text.unwrap_or_else(|| "no text".to_owned()))
}
