//! Merges the sources of settings: flags override the environment, which overrides the file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use toml::Table;

use super::file::Config;
use super::origins::{Origins, origin_of};
use super::section::Section;
use super::settings::{MISPLACED_SECRET, PREFIX, Settings, secret_key, unquoted};
use super::{address, aliases, kubernetes};
use crate::quic::Secret;
use crate::server::failure::{Context, Failure};
use crate::server::text::read_text;

/// The variable that holds the secret of a cluster.
pub const SECRET_VARIABLE: &str = "CONVEYOR_RAFT_SECRET";

/// Merges `file`, the variables `env` and `flags`, and checks the values. The host gets its `sections`.
pub(super) fn load(
    file: Option<&Path>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
    flags: Vec<aliases::Setting>,
    sections: &[Section],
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
        let set = settings.set(section, key, value, "a flag");
        set.map_err(Failure::new)?;
    }
    for section in sections {
        section.take(&mut settings, &source)?;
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
    crate::server::text::parse_toml(&text).context(path.display())
}

fn is_own(name: &OsString) -> bool {
    name.to_str().is_some_and(|name| name.starts_with(PREFIX))
}
