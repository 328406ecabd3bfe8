//! `upgrade check`.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use super::output::{self, FormatArgs, count, say};
use super::serve::raise_open_files;
use crate::node::recover::{RecoverError, check_upgrade_with};
use crate::server::failure::{Exit, Failure};
use crate::server::host::{Application, Host};
use crate::types::LogId;

/// Try this program on the data directory of a node, before you install it there.
///
/// Restores the snapshot and replays the log up to the last entry that is known to be committed, as a start would. The
/// node may be running: the command takes no lock and changes no file. It needs the memory for a copy of the state. For
/// a store on disk, use `backup verify`.
///
/// The exit code is 0 only if this program can use the data, and 3 if the files could not be read consistently.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  {program} upgrade check /var/lib/shop/data\nAll steps: docs/guide/upgrading.md")]
pub(crate) struct CheckArgs {
    /// Data directory of a node, or a copy of it
    dir: PathBuf,

    #[command(flatten)]
    format: FormatArgs,
}

pub(crate) fn run(host: &Host, args: &CheckArgs) -> Result<(), Failure> {
    // The check holds every segment of the log open.
    raise_open_files();
    let make = || host.machines.temporary(&std::env::temp_dir(), None);
    let check = check_upgrade_with(&args.dir, host.machines.is_on_disk(), &make);
    let check = check.map_err(|error| failure(host, error))?;

    if args.format.json() {
        let entry = |id: LogId| json!({ "index": id.index, "term": id.term });
        let fields = json!({
            "snapshot": check.snapshot.map(entry),
            "replayed": check.replayed(),
            "last": entry(check.last),
            "untried_commands": check.untried_commands,
        });
        say!("{:#}", output::document(fields));
        return Ok(());
    }
    match check.snapshot {
        Some(snapshot) => say!("restored  the snapshot of entry {snapshot}"),
        None => say!("restored  nothing, since there is no snapshot yet"),
    }
    say!("replayed  the log up to entry {}, with {} of its entries", check.last, count(check.replayed()));
    if check.untried_commands > 0 {
        let untried = count(check.untried_commands);
        say!("untried   {untried} of its commands, which are not yet known to be committed");
    }
    say!("This program can use the data in {}. Nothing was changed.", args.dir.display());
    Ok(())
}

fn failure(host: &Host, error: RecoverError) -> Failure {
    // A directory does not name its state machine, so another one shows only as a state that is unreadable or missing.
    let hint = match &host.application {
        Some(Application { name, .. }) => format!(
            ". This program knows only {name}: if the directory belongs to a service with a state machine of its own, \
             run `upgrade check` with that service's program"
        ),
        None => String::new(),
    };
    match error {
        RecoverError::State(why) => Failure::new(format!("this program cannot use the data: {why}{hint}")),
        RecoverError::Unsettled(_) => Failure::new(format!("{error}{hint}")).with(Exit::Unavailable),
        error => error.into(),
    }
}
