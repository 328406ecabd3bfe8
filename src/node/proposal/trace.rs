//! Tracing spans that follow a command, to show where its time goes.
//!
//! All have the target `conveyor_raft::command` and the level `TRACE`. The span `command` covers a command from its
//! proposal to its answer; its parent is the proposer's span. Its children are the stages, one after the other:
//! `propose` until the driver takes it, `append` while it is written to the log, `replicate` until a majority has
//! it, `commit` until the state machine reaches it, `apply` until it is answered. `sync` runs beside them, from the
//! append until it is durable on this node. `forward` covers the time of a forwarded command at the leader. A
//! follower has a `sync` for each batch, with its indexes, and the leader an event for each acknowledgement.

use std::ops::Deref;

use tracing::level_filters::LevelFilter;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Span, dispatcher, trace_span};

use crate::core::AppendAck;
use crate::types::{LogIndex, NodeId, ReplicaId, Term};

/// The target of all spans here.
macro_rules! target {
    () => {
        "conveyor_raft::command"
    };
}

/// Makes the span of a stage, for the subscriber of the command's span and not that of this thread.
macro_rules! stage {
    ($command:expr, $name:literal) => {
        PortableSpan(
            $command
                .with_subscriber(|(command, dispatch)| {
                    dispatcher::with_default(
                        dispatch,
                        || trace_span!(target: target!(), parent: command, $name),
                    )
                })
                .unwrap_or_else(Span::none),
        )
    };
}

/// A span that any thread may drop.
///
/// When a span closes, tracing-subscriber releases its parent through the subscriber of the *current thread*. A
/// proposer may have a subscriber of its own, and another one would panic, or close an unrelated span with that id.
#[derive(Clone, Debug)]
pub(crate) struct PortableSpan(Span);

impl Deref for PortableSpan {
    type Target = Span;

    fn deref(&self) -> &Span {
        &self.0
    }
}

impl Drop for PortableSpan {
    #[cold]
    #[inline(never)]
    fn drop(&mut self) {
        let span = std::mem::replace(&mut self.0, Span::none());
        if let Some(own) = span.with_subscriber(|(_, dispatch)| dispatch.clone()) {
            dispatcher::with_default(&own, || drop(span));
        }
    }
}

/// Whether any subscriber may want these spans.
pub(crate) fn is_enabled() -> bool {
    LevelFilter::current() == LevelFilter::TRACE
}

/// The span of a command that is proposed here.
pub(crate) fn command(node: NodeId, name: impl Fn() -> &'static str) -> Option<Box<PortableSpan>> {
    // While a process has only one subscriber, `tracing` asks the first caller's whether it wants a span, and keeps the
    // answer. A caller without any would thus turn the span off for a later one with a scoped subscriber.
    if !is_enabled() || dispatcher::get_default(Dispatch::is::<NoSubscriber>) {
        return None;
    }

    let span = trace_span!(
        target: target!(),
        "command",
        node,
        command = name(),
        term = tracing::field::Empty,
        index = tracing::field::Empty,
        outcome = tracing::field::Empty,
    );
    (!span.is_disabled()).then(|| Box::new(PortableSpan(span)))
}

/// The spans of a command and of its present stage.
#[derive(Debug)]
pub(crate) struct Trace {
    command: PortableSpan,
    stage: PortableSpan,
}

impl Trace {
    /// Starts with the stage `propose`.
    pub(crate) fn begin(command: &PortableSpan) -> Box<Self> {
        Box::new(Self { stage: stage!(command, "propose"), command: command.clone() })
    }

    /// Starts the trace of a command that another node forwarded.
    pub(crate) fn of_peer(node: NodeId, from: ReplicaId) -> Option<Box<Self>> {
        let command = trace_span!(
            target: target!(),
            parent: None,
            "command",
            node,
            %from,
            term = tracing::field::Empty,
            index = tracing::field::Empty,
        );
        (!command.is_disabled()).then(|| Self::begin(&PortableSpan(command)))
    }

    pub(crate) fn forwarding(&mut self) {
        self.stage = stage!(self.command, "forward");
    }

    pub(crate) fn appending(&mut self, term: Term, index: LogIndex) {
        self.command.record("term", term).record("index", index);
        self.stage = stage!(self.command, "append");
    }

    /// Starts the stage `replicate`, and returns the span of the sync beside it.
    pub(crate) fn appended(&mut self) -> PortableSpan {
        self.stage = stage!(self.command, "replicate");
        stage!(self.command, "sync")
    }

    pub(crate) fn committed(&mut self) {
        self.stage = stage!(self.command, "commit");
    }

    pub(crate) fn applying(&mut self) {
        self.stage = stage!(self.command, "apply");
    }
}

/// The event for a follower's acknowledgement.
pub(crate) fn acknowledged(node: NodeId, from: ReplicaId, ack: &AppendAck) {
    let index = ack.match_index;
    tracing::trace!(target: target!(), parent: None, node, %from, index, "acknowledged");
}

/// The span of the sync of a follower's entries, if it is wanted.
pub(crate) fn follower_sync(node: NodeId, (term, first, last): (Term, LogIndex, LogIndex)) -> Option<PortableSpan> {
    let span = trace_span!(target: target!(), parent: None, "sync", node, term, first, last);
    (!span.is_disabled()).then(|| PortableSpan(span))
}
