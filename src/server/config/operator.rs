//! `[peers] from = "conveyor-operator"`: the volume, config map and clients of the pods that Conveyor's operator
//! creates.

use std::path::Path;

use super::settings::Settings;
use crate::text::read_text;

/// The value of `[peers] from`.
pub(super) const OPERATOR: &str = "conveyor-operator";
pub(super) const CONFIG_MAP: &str = "/etc/etl-router/config.yaml";
const ORIGIN: &str = "from = \"conveyor-operator\"";

/// Fills in unset keys.
///
/// # Errors
/// If the config map is missing or invalid.
pub(super) fn fill(settings: &mut Settings) -> Result<(), String> {
    let text = read_text(Path::new(CONFIG_MAP)).map_err(|failure| failure.to_string())?;
    for (section, key, value) in config_map(&text)? {
        settings.set_default(section, key, value, CONFIG_MAP)?;
    }

    // Not the volume itself, which may hold the log of Conveyor's own router.
    settings.set_default("node", "data_dir", "/data/conveyor-raft", ORIGIN)?;
    settings.set_default("backup", "dir", "/data/conveyor-raft-backups", ORIGIN)?;
    settings.set_default("node", "auto_join", true, ORIGIN)?;
    // Clients in plain text cannot change members.
    settings.set_default("edge", "operator_socket", "/data/operator.sock", ORIGIN)?;

    // The operator's probes, like the operator and the sidecars, cannot use TLS. They also need
    // `allow_plaintext_anywhere`, which is left to the user, since only a network policy makes it safe.
    if settings.get("edge", "cert").is_none() && !settings.has_company("edge") {
        settings.set_default("edge", "plaintext", "loopback", ORIGIN)?;
    }
    Ok(())
}

/// Section, key and value for the operator's `NAME: NUMBER` lines. Other names are for other routers.
fn config_map(text: &str) -> Result<Vec<(&'static str, &'static str, i64)>, String> {
    let mut found = Vec::new();
    for (name, value) in text.lines().filter_map(|line| line.split_once(':')) {
        let value = value.trim();
        let number = value.parse::<i64>().map_err(|_| format!("{CONFIG_MAP}: {name} is {value:?}, not a number"));
        match name {
            "election_timeout_ms" => {
                let least = number?;
                found.push(("raft", "election_timeout_min_ms", least));
                found.push(("raft", "election_timeout_max_ms", least.saturating_mul(2)));
            }
            "heartbeat_interval_ms" => found.push(("raft", "heartbeat_interval_ms", number?)),
            "snapshot_interval" => found.push(("snapshots", "every_entries", number?)),
            _ => {}
        }
    }
    Ok(found)
}

#[cfg(test)]
#[test]
fn only_known_keys_of_the_config_map_must_be_numbers() {
    assert_eq!(config_map("colour: blue\n"), Ok(vec![]));
    let refused = config_map("snapshot_interval: often\n").expect_err("no number");
    assert!(refused.contains("snapshot_interval is \"often\""), "{refused}");
}
