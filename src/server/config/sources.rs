//! Merges the sources of settings: flags override the environment, which overrides the file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use toml::Table;

use super::file::Config;
use super::origins::{Origins, origin_of};
use super::section::Section;
use super::settings::{MISPLACED_SECRET, PREFIX, Settings, secret_key, unquoted};
use super::{address, aliases, kubernetes};
use crate::backup::restored_directory;
use crate::quic::Secret;
use crate::server::failure::{Context, Failure};
use crate::text::read_text;
use crate::wal::META_FILE;

/// The variable that holds the secret of a cluster.
pub(crate) const SECRET_VARIABLE: &str = "CONVEYOR_RAFT_SECRET";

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
    let mut settings = Settings::new(table.clone(), &source);
    let mut pod = BTreeMap::new();
    let mut secret = None;
    let listen = table.get("edge").and_then(|edge| edge.get("listen")?.as_str());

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
        let alias = aliases::setting(name, value, listen);
        let wrong = |why| Failure::new(format!("environment: {name}: {why}"));
        if let Some((section, key, value)) = alias.map_err(wrong)? {
            settings.set(section, key, value, name).map_err(wrong)?;
        }
    }

    for (name, value) in env {
        let name = name.to_string_lossy();
        let value = value.to_string_lossy();
        let set = settings.set_by_variable(&name, unquoted(&value));
        set.map_err(|why| Failure::new(format!("environment: {name}: {why}")))?;
    }
    for (section, key, value) in flags {
        settings.set(section, key, value, "a flag").map_err(Failure::new)?;
    }

    for section in sections {
        section.take(&mut settings, &source)?;
    }

    // The host's sections are gone by now, and the names of their keys imply no unit.
    settings.convert_units().map_err(Failure::new)?;
    settings.drop_empty_addresses();
    kubernetes::fill(&mut settings, &pod, file.is_some()).map_err(Failure::new)?;
    if settings.is_true("peers", "single") && settings.get("peers", "advertise").is_none() {
        // A cluster of one has no peers until it gets an address for them.
        settings.set_default("peers", "listen", "127.0.0.1:0", "default with single").map_err(Failure::new)?;
    }

    if file.is_none() && settings.table.is_empty() {
        return Err(Failure::new("no settings: name a file with --config; `help serve` shows an example"));
    }

    let (mut config, origins) = parse(settings, secret, &source, file.and_then(Path::parent))?;
    config.overrides = file.map(|file| overrides(file, &table, &config, &origins)).unwrap_or_default();
    config.data_dir_of_file = file.and_then(|file| data_dir_in(file, &table));
    Ok((config, origins))
}

fn data_dir_in(file: &Path, table: &Table) -> Option<PathBuf> {
    Some(file.parent()?.join(table.get("node")?.get("data_dir")?.as_str()?))
}

/// A sentence about each key of the file that `DATA_DIR` or `GRPC_PORT` has changed. Those variables may be meant for
/// another program.
fn overrides(file: &Path, table: &Table, config: &Config, origins: &Origins) -> Vec<String> {
    let hidden_by = |variable: &str, section: &str, key: &str| {
        let origin = origins.get(&(section.to_owned(), key.to_owned()))?;
        table.get(section)?.get(key)?.as_str().filter(|_| origin == variable)
    };
    let base = file.parent().unwrap_or(Path::new(""));
    let absolute = |dir: &Path| std::path::absolute(dir).ok();
    let file = file.display();

    let mut found = Vec::new();
    if let Some(dir) = hidden_by(aliases::DATA_DIR, "node", "data_dir")
        && absolute(&base.join(dir)) != absolute(&config.node.data_dir)
    {
        found.push(format!(
            "the variable DATA_DIR overrides [node] data_dir = {dir:?} of {file}, so the node uses {}: unset it if it \
             is meant for another program",
            config.node.data_dir.display()
        ));
    }
    if let Some(listen) = hidden_by(aliases::GRPC_PORT, "edge", "listen")
        && listen != config.edge.listen
    {
        found.push(format!(
            "the variable GRPC_PORT overrides [edge] listen = {listen:?} of {file}, so the node listens for clients at \
             {}: unset it if it is meant for another program",
            config.edge.listen
        ));
    }
    found
}

/// Checks the merged settings. Relative paths start at `base`.
fn parse(
    settings: Settings,
    secret: Option<Secret>,
    source: &str,
    base: Option<&Path>,
) -> Result<(Config, Origins), Failure> {
    let hidden = settings.overridden_by(aliases::DATA_DIR, "node", "data_dir");
    let hidden = hidden.and_then(|setting| setting.as_str()).map(PathBuf::from);

    let parsed: Result<Config, _> = settings.table.try_into();
    let mut config = parsed.map_err(|error| {
        let error = error.to_string();
        let at = origin_of(&settings.origins, &error).unwrap_or(source);
        Failure::new(format!("{at}: {error}"))
    })?;
    config.peers.secret = secret;
    address::check(&config).map_err(Failure::new)?;

    let base = base.unwrap_or(Path::new(""));
    config.rebase(base);
    if let Some(hidden) = hidden {
        check_no_log_is_left(&base.join(hidden), &config.node.data_dir)?;
    }
    Ok((config, settings.origins))
}

/// Refuses a `DATA_DIR` that would start a node without its log. A cluster of one would begin again with no state.
fn check_no_log_is_left(hidden: &Path, chosen: &Path) -> Result<(), Failure> {
    let has_log = |dir: &Path| {
        let places = [dir.to_owned(), restored_directory(dir)];
        places.iter().any(|place| place.join(META_FILE).exists())
    };
    if !has_log(hidden) || has_log(chosen) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "the variable DATA_DIR leads away from {}, which has a log, to {}, which has none: unset it, or write the \
         directory that you want as [node] data_dir in the settings file",
        hidden.display(),
        chosen.display()
    )))
}

fn read(path: &Path) -> Result<Table, Failure> {
    let text = read_text(path)?;
    if text.contains(Secret::PREFIX) {
        return Err(Failure::new(MISPLACED_SECRET)).context(path.display());
    }
    crate::text::parse_toml(&text).context(path.display())
}

fn is_own(name: &OsString) -> bool {
    name.to_str().is_some_and(|name| name.starts_with(PREFIX))
}
