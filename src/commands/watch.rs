//! `watch`.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;
use serde_json::{Value, json};
use tokio::io::Interest;
use tokio::net::unix::pipe;
use tokio::time::Instant;
use tonic::Code;

use crate::client::{ClientError, MachineNews, WatchFailure};
use crate::commands::client::{Client, ClientArgs, unanswered};
use crate::commands::msgpack;
use crate::commands::output::{self, note};
use crate::commands::program::Extension;
use crate::node::{WatchFrom, WatchOptions};
use crate::proto::WatchCause;
use crate::server::failure::{Exit, Failure};

/// A node reports progress every 5 s, so after this time no node serves the watch.
const SILENCE: Duration = Duration::from_secs(20);
/// How often a lasting silence is reported again.
const REMINDER: Duration = Duration::from_secs(600);

/// Show changes of the replicated state as they happen.
///
/// Without --from, prints the current state first, then each change. If the node becomes unavailable, the watch
/// continues at another one without missing a change, also at members that were added later. It waits out an outage of
/// any length, and reads its certificates again for each new connection. Runs until Ctrl-C, or until its output is
/// closed.
///
/// The exit code is 1 if no node still has the next changes; start again without --from. It is 3 if all known nodes
/// were removed and no member can be reached, or if you give both --once and --timeout and no node answers in that
/// time.
///
/// The service must call `serve_watches`. Its values are converted from MessagePack to JSON, unless you give --raw.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
        {program} watch --endpoint http://127.0.0.1:50051\n  \
        {program} watch --endpoint https://10.0.0.1:50051 --certs certs --prefix /orders/ --json")]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Key prefix to watch; repeatable; default: all keys
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<String>,

    /// Show changes after this index, without the state
    #[arg(long, value_name = "INDEX")]
    from: Option<u64>,

    /// For a service's journal: leave out the keys up to this one, which must start with the only --prefix
    #[arg(long, value_name = "KEY", requires = "prefixes")]
    after_key: Option<String>,

    /// Include heartbeats and lease renewals
    #[arg(long)]
    renewals: bool,

    /// Exit once everything up to the current index has been shown
    #[arg(long)]
    once: bool,

    /// For a service whose values are not MessagePack: show them as text, or as {"$bytes":"BASE64"}
    #[arg(long)]
    raw: bool,
}

pub(crate) async fn run(args: WatchArgs, extension: Option<&Extension>) -> Result<(), Failure> {
    // Without a timeout of its own, a script waits for a cluster that is still starting.
    let is_limited = args.once && args.client.timeout.is_some();
    tokio::select! {
        shown = show(args, is_limited, extension) => shown,
        _ = tokio::signal::ctrl_c() => Ok(()),
        Ok(()) = until_output_closes() => Ok(()),
    }
}

/// Prints the events. With `is_limited`, the first one has to arrive within the timeout.
async fn show(args: WatchArgs, is_limited: bool, extension: Option<&Extension>) -> Result<(), Failure> {
    let client = Client::new(args.client)?;
    client.cluster.follow_members();

    let first_due = is_limited.then(|| Instant::now() + client.timeout());
    let options = WatchOptions {
        prefixes: args.prefixes,
        from: args.from.map_or(WatchFrom::State, WatchFrom::After),
        renewals: args.renewals,
        after_key: args.after_key,
    };
    let mut extension = extension.filter(|_| options.after_key.is_none());
    let mut watcher = match extension {
        Some(extension) => (extension.watch)(&client, options.clone()),
        None => client.cluster.watch_machine(options.clone()),
    };

    let mut has_shown = false;
    loop {
        let news = match wait_for(watcher.next(), first_due.filter(|_| !has_shown)).await {
            // The nodes of other state machines do not have the extension's service.
            Some(Err(failed)) if !has_shown && is_unimplemented(&failed) && extension.take().is_some() => {
                watcher = client.cluster.watch_machine(options.clone());
                continue;
            }
            Some(news) => news.map_err(over)?,
            None => return Err(timed_out(&client, watcher.errors().clone())),
        };
        let mut shown = events(news, |key, bytes| match extension {
            Some(extension) => (extension.watched_value)(bytes),
            None => machine_value(key, bytes, args.raw),
        })?;
        if extension.is_some() {
            // Such values are messages, whose empty fields say nothing.
            shown = shown.into_iter().map(output::prune).collect();
        }
        has_shown = true;
        let is_up_to_date = shown.last().is_some_and(|event| event["event"] == "progress");

        let mut out = io::stdout().lock();
        for event in shown {
            let line = if client.json { output::document(event).to_string() + "\n" } else { columns(&event) };
            if !output::written(out.write_all(line.as_bytes())) {
                return Ok(());
            }
        }
        if !output::written(out.flush()) || (args.once && is_up_to_date) {
            return Ok(());
        }
    }
}

/// Names each endpoint with its last error.
fn timed_out(client: &Client, mut errors: BTreeMap<String, String>) -> Failure {
    for endpoint in client.endpoints() {
        errors.entry(endpoint.clone()).or_insert("no answer yet".into());
    }
    let mut why = "no node has served the watch within the timeout".to_owned();
    for (endpoint, error) in errors {
        why = format!("{why}; {endpoint}: {error}");
    }
    Failure::new(why).with(Exit::Unavailable)
}

/// Awaits the next event, and reports an outage meanwhile. Returns `None` if the event is not there when it is `due`.
async fn wait_for<T>(event: impl Future<Output = T>, due: Option<Instant>) -> Option<T> {
    let begun = Instant::now();
    let mut event = std::pin::pin!(event);
    let mut report_at = begun + SILENCE;
    let mut has_reported = false;

    loop {
        let until = due.map_or(report_at, |due| due.min(report_at));
        if let Ok(event) = tokio::time::timeout_at(until, &mut event).await {
            return Some(event);
        }
        if due == Some(until) {
            return None;
        }

        if has_reported {
            let minutes = begun.elapsed().as_secs() / 60;
            note!(
                "no node has served the watch for {minutes} minutes; still trying. If the nodes were replaced, \
                 give the new endpoints"
            );
        } else {
            note!("no node serves the watch; still trying");
        }
        has_reported = true;
        report_at = Instant::now() + REMINDER;
    }
}

/// Waits until the reader of standard output has gone. A write would show that too, but a quiet watch makes none.
///
/// # Errors
/// If the output is a file, which has no reader.
async fn until_output_closes() -> io::Result<()> {
    // The checked constructor would make the output non-blocking, for all processes that share it, and refuse a socket.
    let output = pipe::Sender::from_owned_fd_unchecked(io::stdout().as_fd().try_clone_to_owned()?)?;
    while !output.ready(Interest::WRITABLE).await?.is_write_closed() {
        // This makes tokio wait for the next change of the readiness.
        let _ = output.try_io(|| Err::<(), _>(io::ErrorKind::WouldBlock.into()));
    }
    Ok(())
}

fn is_unimplemented(failed: &WatchFailure) -> bool {
    matches!(failed, WatchFailure::Refused(ClientError::Refused(status)) if status.code() == Code::Unimplemented)
}

fn over(failed: WatchFailure) -> Failure {
    match failed {
        WatchFailure::Compacted { .. } => {
            Failure::new(format!("{failed}: watch without --from to begin with the state"))
        }
        WatchFailure::Refused(error) => unanswered(error),
    }
}

fn word(cause: WatchCause) -> &'static str {
    match cause {
        WatchCause::Command | WatchCause::Unspecified => "command",
        WatchCause::Cascade => "cascade",
        WatchCause::Expired => "expired",
        WatchCause::Renewal => "renewal",
    }
}

/// A value of a state machine without an extension. Its null and empty fields are data, and stay.
fn machine_value(key: &str, bytes: &[u8], raw: bool) -> Result<Value, Failure> {
    if raw {
        return Ok(match str::from_utf8(bytes) {
            Ok(text) => text.into(),
            Err(_) => json!({ "$bytes": BASE64_STANDARD.encode(bytes) }),
        });
    }
    msgpack::to_json(bytes).map_err(|why| {
        Failure::new(format!("the value of {key:?} cannot be shown as JSON: {why}; --raw shows it as it is"))
    })
}

/// The JSON objects for one event of a watcher.
fn events(news: MachineNews, value_of: impl Fn(&str, &[u8]) -> Result<Value, Failure>) -> Result<Vec<Value>, Failure> {
    let mark = |index: u64, event: &str| json!({ "index": index, "event": event });
    let mut events = Vec::new();
    match news {
        MachineNews::State(part) => {
            for record in part.records {
                let value = value_of(&record.key, &record.value)?;
                events.push(json!({ "index": part.index, "event": "state", "key": record.key, "value": value }));
            }
            events.extend(part.complete.then(|| mark(part.index, "progress")));
        }
        MachineNews::Changes(entry) => {
            for change in entry.changes {
                let bytes = change.value.as_deref();
                let value = bytes.map(|bytes| value_of(&change.key, bytes)).transpose()?;
                events.push(change_event(entry.index, entry.time_ms, change.cause(), &change.key, value));
            }
        }
        MachineNews::Progress { index } => events.push(mark(index, "progress")),
        MachineNews::Reset { index } => events.push(mark(index, "reset")),
    }
    Ok(events)
}

/// Without a value, the record was deleted.
fn change_event(index: u64, time_ms: u64, cause: WatchCause, key: &str, value: Option<Value>) -> Value {
    let mut event = json!({
        "index": index,
        "time_ms": time_ms,
        "event": if value.is_some() { "put" } else { "delete" },
        "cause": word(cause),
        "key": key,
    });
    if let Some(value) = value {
        event["value"] = value;
    }
    event
}

/// An event in columns: index, event, cause, key, record. Progress is not shown.
fn columns(event: &Value) -> String {
    let text = |field: &str| event[field].as_str().unwrap_or_default();
    let what = text("event");
    let cause = text("cause");
    let key = match what {
        "progress" => return String::new(),
        "reset" => "some changes are missing; the current state follows",
        _ => &output::printable(text("key")),
    };
    let record = event.get("value").map(Value::to_string).unwrap_or_default();
    let record = output::printable_json(&record);
    let index = event["index"].as_u64().unwrap_or_default();
    format!("{index:>9} {what:<7} {cause:<8} {key} {record}\n")
}

#[cfg(test)]
mod tests {
    use crate::state_machine::encode_value;

    use super::*;

    #[test]
    fn a_value_keeps_its_empty_fields_and_another_encoding_needs_raw() {
        let value = json!({ "owner": null, "tags": [] });
        let mut bytes = Vec::new();
        encode_value(&value)(&mut bytes);
        assert_eq!(machine_value("/a", &bytes, false).ok(), Some(value));

        let refused = machine_value("/a", b"text", false).expect_err("no MessagePack").to_string();
        assert!(refused.contains("/a") && refused.contains("--raw"), "{refused}");
        assert_eq!(machine_value("/a", b"text", true).ok(), Some(json!("text")));
        let binary = machine_value("/a", &[0, 255], true).ok();
        assert_eq!(binary, Some(json!({ "$bytes": "AP8=" })));
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_outlasts_any_outage_unless_its_event_is_due() {
        let outage = || tokio::time::sleep(Duration::from_secs(3600));
        assert!(wait_for(outage(), None).await.is_some());
        for timeout in [1, 20, 60].map(Duration::from_secs) {
            let begun = Instant::now();
            assert!(wait_for(outage(), Some(begun + timeout)).await.is_none());
            assert_eq!(begun.elapsed(), timeout);
        }
    }
}
