//! The audit log: one line for each rare call that destroys or redirects something, or was refused.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use tonic::{Request, Status};

use super::accept::ConnectInfo;
use crate::grpc::details::certainty;
use crate::grpc::identity::Authentication;
use crate::proto::Certainty;

/// An object or a reason is cut off after this many characters, since a command may list thousands of partitions.
const OBJECT_CHARS: usize = 1000;

/// Who made a call. Creating it allocates nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Origin {
    /// None on a server that is not the edge.
    caller: Option<Arc<Authentication>>,
    from: Option<SocketAddr>,
}

impl Origin {
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        let info = request.extensions().get::<ConnectInfo>();
        Self {
            caller: info.map(|info| Arc::clone(&info.caller)),
            from: info.map_or_else(|| request.remote_addr(), |info| info.from),
        }
    }

    /// Begins the line of a call. Text of the caller in `object` must be escaped.
    pub(crate) fn audit(&self, action: &str, object: &str) -> Audit {
        Audit {
            caller: self.to_string(),
            action: action.to_owned(),
            object: shortened(object),
            result: Some("unknown: the call was cancelled".to_owned()),
        }
    }
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(OBJECT_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.caller.as_deref(), self.from) {
            (Some(Authentication::Client { name, .. }), _) => name,
            (Some(Authentication::Plain { .. }), Some(_)) => "a client in plain text",
            (Some(Authentication::Plain { .. }), None) => "a client of the unix socket",
            _ => "an unknown client",
        })?;
        self.from.map_or(Ok(()), |from| write!(f, " at {from}"))
    }
}

/// The line of one call. It is logged when this is dropped, because a cancelled call may still take effect.
#[derive(Debug)]
pub(crate) struct Audit {
    caller: String,
    action: String,
    object: String,
    /// None if the call has changed nothing.
    result: Option<String>,
}

impl Audit {
    pub(crate) fn changed(&mut self, result: impl Into<String>) {
        self.result = Some(result.into());
    }

    pub(crate) fn unchanged(&mut self) {
        self.result = None;
    }

    /// Names the object once it is known.
    pub(crate) fn set_object(&mut self, object: &str) {
        self.object = shortened(object);
    }

    pub(crate) fn refused(&mut self, why: &str) {
        self.changed(format!("refused: {}", shortened(why)));
    }

    pub(crate) fn failed(&mut self, status: &Status) {
        match certainty(status) {
            Certainty::NotApplied | Certainty::NoEffect => self.refused(status.message()),
            Certainty::Applied => self.changed("done"),
            _ => self.changed(format!("unknown: {}", status.message())),
        }
    }

    /// Ends a call that changes something whenever it succeeds.
    pub(crate) fn end<T>(mut self, result: Result<T, Status>) -> Result<T, Status> {
        match &result {
            Ok(_) => self.changed("done"),
            Err(status) => self.failed(status),
        }
        result
    }

    /// Takes an earlier step of the same call into this line, if both have changed something.
    #[cfg(feature = "conveyor")]
    pub(crate) fn include(&mut self, mut earlier: Self) {
        if let Some(result) = &mut self.result
            && let Some(first) = earlier.result.take()
        {
            self.action = format!("{} and {}", earlier.action, self.action);
            *result = format!("{first}, then {result}");
        }
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        if let Some(result) = &self.result {
            tracing::info!(
                target: "conveyor_raft::audit",
                caller = self.caller,
                object = %self.object,
                result,
                "audit: {}",
                self.action
            );
        }
    }
}
