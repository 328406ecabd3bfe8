//! Where `groups reset` and `offsets reset` set a position.

use std::path::{Path, PathBuf};

use clap::Args;
use serde::de::DeserializeOwned;

use super::changes::Change;
use crate::commands::input::Source;
use crate::server::failure::{Context, Failure};

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(super) struct TargetArgs {
    /// Set to this offset
    #[arg(long, value_name = "OFFSET")]
    to_offset: Option<u64>,

    /// Set to 0
    #[arg(long)]
    to_earliest: bool,

    /// Move by this number, back if it is negative, and at most to 0
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    shift_by: Option<i64>,

    /// Restore what was saved with -o json or -o yaml; - is standard input
    #[arg(long, value_name = "FILE")]
    pub(super) from_file: Option<PathBuf>,
}

impl TargetArgs {
    /// The new value of a position, which may not exist yet. `record` names it in an error.
    pub(super) fn of(&self, current: Option<u64>, record: &Change) -> Result<u64, Failure> {
        let why = match (self.shift_by, current) {
            (None, _) => return Ok(self.to_offset.unwrap_or(0)),
            (Some(_), None) => "has no value to shift",
            (Some(shift), Some(current)) => match current.checked_add_signed(shift) {
                Some(shifted) => return Ok(shifted),
                None if shift < 0 => return Ok(0),
                None => "would exceed the largest offset",
            },
        };
        Err(Failure::new(format!("{} {why}", record.subject())))
    }
}

/// Completes the report of a record whose value is set.
pub(super) fn set(record: Change, from: Option<String>, to: String) -> Change {
    let is_same = from.as_ref() == Some(&to);
    Change { action: if is_same { Change::UNCHANGED } else { "reset" }, from, to: Some(to), ..record }
}

/// Reads the JSON or YAML that `command` has printed, in any form in which it may have been saved.
pub(super) fn saved<T: DeserializeOwned>(path: &Path, command: &str) -> Result<Vec<T>, Failure> {
    let source = Source::saved(path).context(format!("cannot read {}", path.display()))?;
    let items = source.items().into_iter().map(|item| {
        let value = item.value.map_err(Failure::new);
        let read = value.and_then(|value| Ok(serde_json::from_value(value)?));
        let file = path.display();
        let place = item.place;
        read.context(format!("{file}, {place}, is not as `{command} -o json` prints it"))
    });
    items.collect()
}
