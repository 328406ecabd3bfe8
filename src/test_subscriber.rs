//! Collects what one thread logs, for tests that run their nodes in it.

use std::fmt::{Debug, Write};
use std::sync::{Arc, LazyLock, Mutex};

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::DefaultGuard;
use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::concurrency::lock;

/// While only one subscriber exists, `tracing` asks the first thread that reaches a line whether it is wanted, and
/// keeps the answer for all threads. With a second one it asks each time.
static SECOND: LazyLock<Dispatch> =
    LazyLock::new(|| Dispatch::new(tracing_subscriber::registry().with(LevelFilter::OFF)));

/// The lines that this thread logs while the value lives.
pub(crate) struct Logged {
    lines: Lines,
    _guard: DefaultGuard,
}

impl Logged {
    pub(crate) fn at(level: LevelFilter) -> Self {
        LazyLock::force(&SECOND);
        let lines = Lines::default();
        let subscriber = tracing_subscriber::registry().with(lines.clone());
        let _guard = tracing::subscriber::set_default(subscriber.with(level));
        Self { lines, _guard }
    }

    /// As [`at`](Self::at), beside a second layer whose own filter has the level `other`.
    pub(crate) fn beside(level: LevelFilter, other: LevelFilter) -> Self {
        LazyLock::force(&SECOND);
        let lines = Lines::default();
        let layers = tracing_subscriber::registry().with(lines.clone().with_filter(level));
        let _guard = tracing::subscriber::set_default(layers.with(Lines::default().with_filter(other)));
        Self { lines, _guard }
    }

    /// Returns the lines since the last call as `target: message field=value`, with a space after each field.
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.lines.0))
    }
}

#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<String>>>);

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut line = Line(format!("{}: ", event.metadata().target()));
        event.record(&mut line);
        lock(&self.0).push(line.0);
    }
}

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let written = match field.name() {
            "message" => write!(self.0, "{value:?} "),
            name => write!(self.0, "{name}={value:?} "),
        };
        written.expect("a string takes any text");
    }
}
