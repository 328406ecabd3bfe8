//! Merges the sources of settings: flags override the environment, which overrides the file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use conveyor_raft::quic::Secret;
use toml::{Table, Value};

use crate::failure::{Context, Failure};
use crate::input::read_text;

use super::file::Config;
use super::{address, aliases, kubernetes};

const PREFIX: &str = "CONVEYOR_RAFT__";
pub(crate) const SECRET_VARIABLE: &str = "CONVEYOR_RAFT_SECRET";
/// Settings appear in output and errors, so none may hold a secret.
const MISPLACED_SECRET: &str =
    "a secret belongs in CONVEYOR_RAFT_SECRET or in the file that [peers] secret_file names";
/// The origin of keys that `[peers] from = "kubernetes"` fills in.
pub(super) const FROM_KUBERNETES: &str = "from = \"kubernetes\"";

/// Where each key that is set comes from, by section and key.
pub(super) type Origins = BTreeMap<(String, String), String>;

/// Merges `file`, the variables `env` and `flags`, and checks the values.
pub(super) fn load(
    file: Option<&Path>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
    flags: Vec<aliases::Setting>,
) -> Result<(Config, Origins), Failure> {
    let (table, source) = match file {
        Some(path) => (read(path)?, path.display().to_string()),
        None => (Table::new(), "the settings".to_owned()),
    };
    let mut settings = Settings::new(table, &source);
    let (mut pod, mut secret) = (BTreeMap::new(), None);
    // Aliases first, so that a key's own variable wins.
    let (env, others): (Vec<_>, Vec<_>) = env.into_iter().partition(|(name, _)| is_own(name));
    for (name, value) in others {
        let Some(name) = name.to_str() else {
            continue;
        };
        let value = value.to_string_lossy();
        let value = unquoted(&value);
        if kubernetes::is_pod_variable(name) {
            pod.insert(name.to_owned(), value.to_owned());
        }
        if name == SECRET_VARIABLE && !value.is_empty() {
            secret = Some(value.parse::<Secret>().context(name)?);
            settings.origins.insert(secret_key(), name.to_owned());
        }
        let alias = aliases::setting(name, value);
        let wrong = |why| Failure::new(format!("environment: {name}: {why}"));
        if let Some((section, key, value)) = alias.map_err(wrong)? {
            settings.set(section, key, value, name).map_err(wrong)?;
        }
    }
    for (name, value) in env {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        let set = settings.set_by_variable(&name, unquoted(&value));
        set.map_err(|why| Failure::new(format!("environment: {name}: {why}")))?;
    }
    for (section, key, value) in flags {
        settings
            .set(section, key, value, "a flag")
            .map_err(Failure::new)?;
    }
    settings.drop_empty_addresses();
    kubernetes::fill(&mut settings, &pod, file.is_some()).map_err(Failure::new)?;
    if settings.is_true("peers", "single") && settings.get("peers", "advertise").is_none() {
        // A cluster of one has no peers until it gets an address for them.
        let set = settings.set_default("peers", "listen", "127.0.0.1:0", "default with single");
        set.map_err(Failure::new)?;
    }
    if file.is_none() && settings.table.is_empty() {
        return Err(Failure::new(
            "no settings: name a file with --config; `conveyor-raft help serve` shows an example",
        ));
    }
    let parsed: Result<Config, _> = settings.table.try_into();
    let mut config = parsed.map_err(|error| {
        let error = error.to_string();
        let at = origin_of(&settings.origins, &error).unwrap_or(&source);
        Failure::new(format!("{at}: {error}"))
    })?;
    config.peers.secret = secret;
    address::check(&config).map_err(Failure::new)?;
    if let Some(base) = file.and_then(Path::parent) {
        config.rebase(base);
    }
    Ok((config, settings.origins))
}

fn read(path: &Path) -> Result<Table, Failure> {
    let text = read_text(path)?;
    if text.contains(Secret::PREFIX) {
        return Err(Failure::new(MISPLACED_SECRET)).context(path.display());
    }
    crate::input::parse_toml(&text).context(path.display())
}

/// Where [`Origins`] has the secret of the environment.
fn secret_key() -> (String, String) {
    ("peers".to_owned(), "secret".to_owned())
}

fn is_own(name: &OsString) -> bool {
    name.to_str().is_some_and(|name| name.starts_with(PREFIX))
}

/// The text without a pair of quotes around it, which `docker --env-file` does not remove.
fn unquoted(text: &str) -> &str {
    let inner = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    inner('"').or_else(|| inner('\'')).unwrap_or(text)
}

/// The origin of the key that a parse error names.
fn origin_of<'a>(origins: &'a Origins, error: &str) -> Option<&'a str> {
    let names = |text: String| error.contains(&text);
    let mut named = origins.iter().filter(|((section, key), _)| {
        names(format!("unknown field `{section}`"))
            || names(format!("unknown field `{key}`")) && names(format!("in `{section}`"))
            || names(format!("in `{section}.{key}`"))
    });
    named.next().map(|(_, origin)| origin.as_str())
}

/// The merged keys, before they are parsed.
pub(super) struct Settings {
    pub(super) table: Table,
    origins: Origins,
}

impl Settings {
    fn new(table: Table, source: &str) -> Self {
        let mut origins = Origins::new();
        for (section, keys) in &table {
            for key in keys.as_table().into_iter().flat_map(Table::keys) {
                origins.insert((section.clone(), key.clone()), source.to_owned());
            }
        }
        Self { table, origins }
    }

    pub(super) fn get(&self, section: &str, key: &str) -> Option<&Value> {
        self.table.get(section)?.get(key)
    }

    pub(super) fn has_secret(&self) -> bool {
        self.origins.contains_key(&secret_key()) || self.get("peers", "secret_file").is_some()
    }

    /// An empty address means none: templates often set the variable in any case.
    fn drop_empty_addresses(&mut self) {
        for section in ["peers", "edge"] {
            if let Some(keys) = self.table.get_mut(section).and_then(Value::as_table_mut)
                && keys.get("advertise").and_then(Value::as_str) == Some("")
            {
                keys.remove("advertise");
            }
        }
    }

    pub(super) fn is_true(&self, section: &str, key: &str) -> bool {
        self.get(section, key).and_then(Value::as_bool) == Some(true)
    }

    pub(super) fn set(
        &mut self,
        section: &str,
        key: &str,
        value: impl Into<Value>,
        from: &str,
    ) -> Result<(), String> {
        let keys = self
            .table
            .entry(section)
            .or_insert_with(|| Table::new().into());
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
        keys.insert(key.to_owned(), value);
        self.origins
            .insert((section.to_owned(), key.to_owned()), from.to_owned());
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
        match self.get(section, key) {
            Some(_) => Ok(()),
            None => self.set(section, key, value, from),
        }
    }

    /// `CONVEYOR_RAFT__SECTION__KEY`. Values of keys that are not text are parsed as TOML.
    fn set_by_variable(&mut self, name: &str, value: &str) -> Result<(), String> {
        let path = name.strip_prefix(PREFIX).unwrap_or_default().to_lowercase();
        let (section, key) = path
            .split_once("__")
            .ok_or("write CONVEYOR_RAFT__SECTION__KEY")?;
        let parsed = format!("value = {value}").parse::<Table>().ok();
        let parsed = parsed.filter(|_| !is_text(section, key));
        let parsed = parsed.and_then(|mut table| table.remove("value"));
        self.set(section, key, parsed.unwrap_or_else(|| value.into()), name)
    }
}

/// Whether a key is text, also where its value looks like a number, such as a directory `2026`.
fn is_text(section: &str, key: &str) -> bool {
    !matches!(
        (section, key),
        ("node", "id" | "auto_join" | "separate_driver")
            | ("raft" | "wal" | "snapshots" | "limits", _)
            | ("peers", "list" | "single" | "join" | "strict_expiry")
            | ("edge", "hosts")
            | (
                "edge",
                "roles" | "max_message_bytes" | "max_connections" | "allow_plaintext_anywhere"
            )
    ) && (section != "backup" || matches!(key, "dir" | "plaintext_listen"))
}
