//! `conveyor-raft watch`.

use std::io::{self, Write};

use clap::Args;
use conveyor_raft::client::{WatchFailure, WatchNews};
use conveyor_raft::node::{WatchFrom, WatchOptions};
use conveyor_raft::proto::{WatchCause, WatchedValue};
use serde_json::{Value, json};

use crate::client::{Client, ClientArgs, failure};
use crate::failure::Failure;
use crate::output;

/// Show changes of the replicated state as they happen.
///
/// Without --from, prints the current state first, then each change. If the node becomes unavailable, the watch
/// continues at another one without missing a change. Runs until Ctrl-C. The exit code is 1 if no node still has all
/// changes after --from; start again without it.
///
/// Keys are /sidecars/ID, /services/ID, /pipelines/ID, /assignments/SIDECAR/PIPELINE, /locations/NAME/SIDECAR,
/// /groups/ID, /offsets/source/SOURCE/PARTITION, /offsets/group/GROUP/SOURCE/PARTITION, /watermarks/SOURCE/PARTITION
/// and /checkpoints/SERVICE; in an id, / is written %2F and % is written %25.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
        conveyor-raft watch --endpoint http://127.0.0.1:50051\n  \
        conveyor-raft watch --endpoint https://10.0.0.1:50051 --certs certs \
        --prefix /sidecars/shop%2F --prefix /pipelines/ --json")]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Key prefix to watch; repeatable; default: all keys
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<String>,

    /// Show changes after this index, without the state
    #[arg(long, value_name = "INDEX")]
    from: Option<u64>,

    /// Include heartbeats and lease renewals
    #[arg(long)]
    renewals: bool,

    /// Exit once everything up to the current index has been shown
    #[arg(long)]
    once: bool,
}

pub(crate) async fn run(args: WatchArgs) -> Result<(), Failure> {
    let client = Client::new(args.client)?;
    let mut watcher = client.cluster.watch(WatchOptions {
        prefixes: args.prefixes,
        from: args.from.map_or(WatchFrom::State, WatchFrom::After),
        renewals: args.renewals,
    });
    loop {
        let news = tokio::select! {
            news = watcher.next() => news.map_err(over)?,
            _ = tokio::signal::ctrl_c() => return Ok(()),
        };
        let up_to_date = match &news {
            WatchNews::State { complete, .. } => *complete,
            WatchNews::Progress { .. } => true,
            WatchNews::Changes(_) | WatchNews::Reset { .. } => false,
        };
        let mut out = io::stdout().lock();
        for event in events(&news)? {
            let line = if client.json {
                output::json(&event)? + "\n"
            } else {
                columns(&event)?
            };
            if !output::written(out.write_all(line.as_bytes())) {
                return Ok(());
            }
        }
        if !output::written(out.flush()) || (args.once && up_to_date) {
            return Ok(());
        }
    }
}

fn over(failed: WatchFailure) -> Failure {
    match failed {
        WatchFailure::Compacted { .. } => Failure::new(format!(
            "{failed}: watch without --from to begin with the state"
        )),
        WatchFailure::Refused(error) => failure(error),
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

/// The record without its kind, which is part of the key.
fn record(value: &WatchedValue) -> Result<Value, Failure> {
    let kinds = serde_json::to_value(&value.value)?;
    Ok(match kinds {
        Value::Object(kinds) => kinds.into_iter().next().map_or(Value::Null, |(_, it)| it),
        other => other,
    })
}

/// A JSON object for each record and change.
fn events(news: &WatchNews) -> Result<Vec<Value>, Failure> {
    let value = |value: &Option<WatchedValue>| value.as_ref().map(record).transpose();
    let progress = |index: &u64| json!({ "index": index, "event": "progress" });
    Ok(match news {
        WatchNews::State {
            index,
            records,
            complete,
            ..
        } => {
            let records = records.iter().map(|each| {
                let value = value(&each.value)?;
                Ok(json!({ "index": index, "event": "state", "key": each.key, "value": value }))
            });
            let mut events = records.collect::<Result<Vec<_>, Failure>>()?;
            events.extend(complete.then(|| progress(index)));
            events
        }
        WatchNews::Changes(entry) => {
            let changes = entry.changes.iter().map(|change| {
                Ok(json!({
                    "index": entry.index,
                    "time_ms": entry.time_ms,
                    "event": change.value.as_ref().map_or("delete", |_| "put"),
                    "cause": word(change.cause()),
                    "key": change.key,
                    "value": value(&change.value)?,
                }))
            });
            changes.collect::<Result<_, Failure>>()?
        }
        WatchNews::Progress { index } => vec![progress(index)],
        WatchNews::Reset { index } => vec![json!({ "index": index, "event": "reset" })],
    })
}

/// An event in columns: index, event, cause, key, record. Progress is not shown.
fn columns(event: &Value) -> Result<String, Failure> {
    let text = |field: &str| event[field].as_str().unwrap_or_default();
    let (what, cause) = (text("event"), text("cause"));
    let key = match what {
        "progress" => return Ok(String::new()),
        "reset" => "some changes are missing; the current state follows",
        _ => text("key"),
    };
    let record = match &event["value"] {
        Value::Null => String::new(),
        value => output::json(value)?,
    };
    let index = event["index"].as_u64().unwrap_or_default();
    Ok(format!("{index:>9} {what:<7} {cause:<8} {key} {record}\n"))
}
