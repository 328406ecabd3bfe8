//! A consumer of the outbox, which may be killed at any moment.
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use conveyor_raft::WatchOptions;
use conveyor_raft::client::MachineNews;
use conveyor_raft::state_machine::decode_value;

use super::state::{Action, Event, LedgerClient, OUTBOX};

pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

const REPORT_EVERY: Duration = Duration::from_secs(1);

/// Appends each event to a file, exactly once. A line begins with the event's key, so the two are stored together.
pub(crate) async fn consume(client: &LedgerClient, path: &Path) -> Result<!, Failure> {
    let mut file = File::options().create(true).read(true).append(true).open(path)?;
    // A power cut must not take the name of a new file.
    File::open(path.canonicalize()?.with_file_name("."))?.sync_all()?;
    let mut last = last_key(&file)?;
    let options = WatchOptions { prefixes: vec![OUTBOX.into()], after_key: Some(last.clone()), ..Default::default() };
    let mut watcher = client.watch(options);

    let mut reported = OUTBOX.to_owned();
    let mut report_due = Instant::now();
    let mut is_accepted = false;
    loop {
        let events: Vec<_> = match watcher.next().await? {
            MachineNews::State(part) => {
                // The state may be that of a new cluster, which must accept the position before it moves on.
                while !is_accepted && !report(client, &file, &last).await? {
                    tokio::time::sleep(REPORT_EVERY).await;
                }
                is_accepted = true;
                part.records.into_iter().map(|record| (record.key, record.value)).collect()
            }
            MachineNews::Reset { .. } => {
                is_accepted = false;
                continue;
            }
            // A change without a value is a deletion.
            MachineNews::Changes(entry) => {
                entry.changes.into_iter().filter_map(|change| Some((change.key, change.value?))).collect()
            }
            _ => Vec::new(),
        };
        for (key, value) in events {
            // After a `Reset`, the watch begins again behind the key with which it was opened.
            if key > last {
                let line = format!("{key} {:?}\n", decode_value::<Event>(&value)?);
                file.write_all(line.as_bytes())?;
                last = key;
            }
        }

        if last != reported && Instant::now() >= report_due {
            if report(client, &file, &last).await? {
                reported.clone_from(&last);
            }
            report_due = Instant::now() + REPORT_EVERY;
        }
    }
}

/// Tells the cluster the last key of the file. Returns whether it has answered.
async fn report(client: &LedgerClient, file: &File, last: &str) -> Result<bool, Failure> {
    // The cluster may delete what it is told of, so that has to be durable first.
    file.sync_data()?;
    match client.propose_once(&Action::Consumed { key: last.to_owned() }.into()).await {
        Ok(Ok(())) => Ok(true),
        Ok(Err(refusal)) => Err(format!(
            "the cluster refuses the file's last key {last} ({refusal:?}): move the file away to get all events that \
             this cluster keeps"
        )
        .into()),
        Err(error) => {
            eprintln!("the outbox keeps its events for now: {error}");
            Ok(false)
        }
    }
}

/// The key of the last whole line, or one before all events. A line that a crash has cut short is removed.
fn last_key(file: &File) -> io::Result<String> {
    let mut reader = BufReader::new(file);
    let mut last = OUTBOX.to_owned();
    let mut line = Vec::new();
    let mut length = 0;
    while reader.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
        length += line.len() as u64;
        last = line.drain(..).take_while(|byte| *byte != b' ').map(char::from).collect();
    }
    file.set_len(length)?;
    Ok(last)
}
