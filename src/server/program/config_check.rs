//! `config check`.

use clap::{Args, Subcommand};
use serde_json::json;
use toml::{Table, Value};

use super::output::{self, FormatArgs, note, say};
use crate::grpc::serve::MAX_LARGE_MESSAGE;
use crate::server::config::ServeArgs;
use crate::server::failure::{Context, Failure};
use crate::server::host::Host;
use crate::server::preflight::check_backups;
use crate::server::start::{certificate_warnings, dry_run, session_ids};

/// Check the settings of a node.
#[derive(Debug, Args)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Check the settings of `serve` and print them, each with its origin.
    ///
    /// Takes the flags and variables of `serve`, validates every value, reads the certificates and looks at the
    /// directories and addresses, but starts and changes nothing. Run it on the node's machine, as the node's user. The
    /// exit code is 1 if `serve` would refuse the settings.
    #[command(after_help = "Example:\n  {program} config check --config /etc/shop.toml")]
    Check {
        #[command(flatten)]
        settings: ServeArgs,

        #[command(flatten)]
        format: FormatArgs,
    },
}

pub(crate) async fn run(host: &Host, args: ConfigArgs) -> Result<(), Failure> {
    let ConfigCommand::Check { settings, format } = args.command;
    let (mut config, origins) = host.load(settings)?;
    // The usual default would lower the limit for an operator who copies it into the file.
    if config.node.large_commands {
        config.edge.max_message_bytes.get_or_insert(MAX_LARGE_MESSAGE);
    }

    let mut all = Table::try_from(&config).context("the settings")?;
    if let (Some(_), Some(Value::Table(peers))) = (&config.peers.secret, all.get_mut("peers")) {
        peers.insert("secret".to_owned(), "<redacted>".into());
    }
    for (section, keys) in &all {
        for (key, value) in keys.as_table().into_iter().flatten() {
            let at = (section.clone(), key.clone());
            let from = origins.get(&at).map_or("default", String::as_str);
            if format.json() {
                let line = json!({ "section": section, "key": key, "value": value, "from": from });
                say!("{}", output::json(&line)?);
            } else {
                say!("[{section}] {key} = {value}    # {from}");
            }
        }
    }

    for setting in &config.overrides {
        note!("warning: {setting}");
    }
    for setting in config.without_effect(&origins) {
        note!("note: {setting}");
    }
    if let Err(why) = check_backups(&config).await {
        note!("warning: {why}; the node would run, but its backups would fail");
    }
    for warning in certificate_warnings(&config).await {
        note!("warning: {warning}");
    }

    dry_run(&config).await?;
    session_ids(host, &config).map(drop)
}
