//! The table of settings while its sources are merged.

use std::collections::BTreeMap;

use toml::{Table, Value};

use super::file::Config;
use super::origins::Origins;
use crate::quic::Secret;
use crate::server::units::Unit;

pub(super) const PREFIX: &str = "CONVEYOR_RAFT__";

/// Settings appear in output and errors, so none may hold a secret.
pub(super) const MISPLACED_SECRET: &str =
    "a secret belongs in CONVEYOR_RAFT_SECRET or in the file that [peers] secret_file names";

/// Where [`Origins`] has the secret of the environment.
pub(super) fn secret_key() -> (String, String) {
    ("peers".to_owned(), "secret".to_owned())
}

/// The text without a pair of quotes around it, which `docker --env-file` does not remove.
pub(super) fn unquoted(text: &str) -> &str {
    let inner = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    inner('"').or_else(|| inner('\'')).unwrap_or(text)
}

/// The merged keys, before they are parsed.
pub(super) struct Settings {
    pub(super) table: Table,
    pub(super) origins: Origins,
    /// The value that each key would have without the source that sets it.
    overridden: BTreeMap<(String, String), Value>,
}

impl Settings {
    pub(super) fn new(table: Table, source: &str) -> Self {
        let mut origins = Origins::new();
        for (section, keys) in &table {
            for key in keys.as_table().into_iter().flat_map(Table::keys) {
                origins.insert((section.clone(), key.clone()), source.to_owned());
            }
        }
        Self { table, origins, overridden: BTreeMap::new() }
    }

    pub(super) fn get(&self, section: &str, key: &str) -> Option<&Value> {
        self.table.get(section)?.get(key)
    }

    /// The value that `from` hides, if the key comes from there.
    pub(super) fn overridden_by(&self, from: &str, section: &str, key: &str) -> Option<&Value> {
        let at = (section.to_owned(), key.to_owned());
        let is_from = self.origins.get(&at).is_some_and(|origin| origin == from);
        self.overridden.get(&at).filter(|_| is_from)
    }

    pub(super) fn has_secret(&self) -> bool {
        self.origins.contains_key(&secret_key()) || self.get("peers", "secret_file").is_some()
    }

    /// Whether a section has a key for a company's certificates.
    pub(super) fn has_company(&self, section: &str) -> bool {
        let keys = self.table.get(section).and_then(Value::as_table);
        keys.is_some_and(|keys| keys.keys().any(|key| key.starts_with("company_")))
    }

    /// An empty address means none: templates often set the variable in any case.
    pub(super) fn drop_empty_addresses(&mut self) {
        for section in ["peers", "edge"] {
            if let Some(keys) = self.table.get_mut(section).and_then(Value::as_table_mut)
                && keys.get("advertise").and_then(Value::as_str) == Some("")
            {
                keys.remove("advertise");
            }
        }
    }

    /// Replaces each text such as `"64MiB"` by a number in the unit that its key names.
    pub(super) fn convert_units(&mut self) -> Result<(), String> {
        for (section, keys) in &mut self.table {
            for (key, value) in keys.as_table_mut().into_iter().flatten() {
                let (Some(unit), Some(text)) = (Unit::of_key(key), value.as_str()) else {
                    continue;
                };
                let number: i64 = unit.any()(text).map_err(|why| {
                    let origin = self.origins.get(&(section.clone(), key.clone()));
                    let origin = origin.map_or("the settings", String::as_str);
                    format!("{origin}: [{section}] {key} = {text:?}: {why}")
                })?;
                *value = number.into();
            }
        }
        Ok(())
    }

    pub(super) fn is_true(&self, section: &str, key: &str) -> bool {
        self.get(section, key).and_then(Value::as_bool) == Some(true)
    }

    pub(super) fn set(&mut self, section: &str, key: &str, value: impl Into<Value>, from: &str) -> Result<(), String> {
        let keys = self.table.entry(section).or_insert_with(|| Table::new().into());
        let Value::Table(keys) = keys else {
            return Err(format!("[{section}] is a value in the file, not a section"));
        };

        let value = value.into();
        let text = value.as_str().unwrap_or_default();
        // Variables are converted with replacement characters.
        if text.contains(char::REPLACEMENT_CHARACTER) {
            return Err("the value is not UTF-8".to_owned());
        }
        if value.to_string().contains(Secret::PREFIX) {
            return Err(MISPLACED_SECRET.to_owned());
        }

        let at = (section.to_owned(), key.to_owned());
        if let Some(earlier) = keys.insert(key.to_owned(), value) {
            self.overridden.insert(at.clone(), earlier);
        }
        self.origins.insert(at, from.to_owned());
        Ok(())
    }

    /// Sets a key unless it is set.
    pub(super) fn set_default(
        &mut self,
        section: &str,
        key: &str,
        value: impl Into<Value>,
        from: &str,
    ) -> Result<(), String> {
        if self.get(section, key).is_none() {
            return self.set(section, key, value, from);
        }
        let at = (section.to_owned(), key.to_owned());
        self.overridden.entry(at).or_insert_with(|| value.into());
        Ok(())
    }

    /// `CONVEYOR_RAFT__SECTION__KEY`. Values of keys that are not text are parsed as TOML.
    pub(super) fn set_by_variable(&mut self, name: &str, value: &str) -> Result<(), String> {
        let path = name.strip_prefix(PREFIX).unwrap_or_default().to_lowercase();
        let (section, key) = path.split_once("__").ok_or("write CONVEYOR_RAFT__SECTION__KEY")?;
        let parsed = as_toml(value).filter(|_| !is_text(section, key));
        self.set(section, key, parsed.unwrap_or_else(|| value.into()), name)
    }
}

/// The value of a variable, if it is valid TOML.
pub(super) fn as_toml(text: &str) -> Option<Value> {
    format!("value = {text}").parse::<Table>().ok()?.remove("value")
}

/// Whether a key is text, also where its value looks like a number, such as a directory `2026`. That is so if
/// its field takes no value of another type.
fn is_text(section: &str, key: &str) -> bool {
    let accepts = |sample| {
        let required = "node = { id = 1, data_dir = '' }\npeers = {}".parse().expect("this is TOML");
        let mut probe = Settings::new(required, "");
        probe.set(section, key, sample, "").is_ok() && probe.table.try_into::<Config>().is_ok()
    };
    let others = [Value::Boolean(true), Value::Integer(1), Value::Array(Vec::new()), Value::Table(Table::new())];
    !others.into_iter().any(accepts)
}
