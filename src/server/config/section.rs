//! A section of the settings file that belongs to the host.

use std::ffi::OsStr;

use serde::de::DeserializeOwned;
use toml::{Table, Value};

use super::settings::{PREFIX, Settings, as_toml};
use crate::server::failure::{Context, Failure};

/// The sections of [`Config`](super::Config).
pub(super) const OURS: [&str; 10] =
    ["backup", "edge", "limits", "log", "metrics", "node", "peers", "raft", "snapshots", "wal"];

type Accept = dyn Fn(Value) -> Result<(), toml::de::Error> + Send + Sync;

pub(crate) struct Section {
    name: String,
    accept: Box<Accept>,
}

impl Section {
    pub(crate) fn new<T: DeserializeOwned>(name: &str, accept: impl Fn(T) + Send + Sync + 'static) -> Self {
        Self { name: name.to_owned(), accept: Box::new(move |keys| keys.try_into().map(&accept)) }
    }

    /// Whether the variable sets a key of this section.
    pub(super) fn has_variable(&self, variable: &OsStr) -> bool {
        let path = variable.to_str().and_then(|variable| variable.strip_prefix(PREFIX)?.split_once("__"));
        path.is_some_and(|(section, _)| section.to_lowercase() == self.name)
    }

    /// Removes the section from the settings, and gives it to the host. `source` names the file.
    pub(super) fn take(&self, settings: &mut Settings, source: &str) -> Result<(), Failure> {
        let name = &self.name;
        if OURS.contains(&name.as_str()) {
            return Err(Failure::new(format!(
                "the program cannot have a section [{name}] of its own: the node uses that name"
            )));
        }

        let mut keys = settings.table.remove(name).unwrap_or_else(|| Table::new().into());
        while let Err(error) = (self.accept)(keys.clone()) {
            let text = error.to_string();
            let is_named =
                |key| text.contains(&format!("in `{key}`")) || text.contains(&format!("unknown field `{key}`"));
            let variable = settings
                .origins
                .iter()
                .find(|((section, key), from)| section == name && from.starts_with(PREFIX) && is_named(key));
            let Some(((_, key), variable)) = variable else {
                return Err(error).context(format!("{source}: [{name}]"));
            };

            // The value of a variable stays text unless the host's type refuses that.
            match keys[key].as_str().and_then(as_toml) {
                Some(parsed) if !parsed.is_str() => keys[key] = parsed,
                _ => return Err(error).context(variable),
            }
        }
        Ok(())
    }
}
