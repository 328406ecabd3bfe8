//! The settings of `serve`.

mod address;
mod aliases;
mod file;
mod kubernetes;
mod operator;
mod origins;
mod section;
mod settings;
mod sources;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use toml::Value;

use crate::server::failure::Failure;

pub(crate) use address::resolve;
pub(crate) use file::{Config, Plaintext, UNIX};
pub(crate) use origins::Origins;
pub(crate) use section::Section;
#[cfg(any(test, feature = "commands"))]
pub(crate) use sources::SECRET_VARIABLE;

const FILE_VARIABLE: &str = "CONVEYOR_RAFT_CONFIG";

/// Run one node of a cluster.
///
/// Settings come from a TOML file. Environment variables (CONVEYOR_RAFT__SECTION__KEY) override the file, flags
/// override both. Unknown keys are errors. SIGTERM and Ctrl-C shut the node down cleanly, SIGHUP reloads
/// certificates.
#[derive(Debug, Default, Args)]
#[command(after_help = "Settings for node 1 of three, with certificates from `certs init`:\n\n  \
[node]\n  id = 1\n  data_dir = \"/var/lib/shop/data\"\n\n  \
[peers]\n  listen = \"0.0.0.0:50052\"\n  advertise = \"10.0.0.1:50052\"\n  \
list = [{ id = 2, addr = \"10.0.0.2:50052\" }, { id = 3, addr = \"10.0.0.3:50052\" }]\n  \
ca = \"certs/peer-ca.pem\"\n  crl = \"certs/peer-ca.crl\"\n  \
cert = \"certs/node-1/peer.pem\"\n  key = \"certs/node-1/peer.key\"\n\n  \
[edge]\n  listen = \"0.0.0.0:50051\"\n  advertise = \"10.0.0.1:50051\"\n  \
client_ca = \"certs/client-ca.pem\"\n  crl = \"certs/client-ca.crl\"\n  \
cert = \"certs/node-1/edge.pem\"\n  key = \"certs/node-1/edge.key\"\n\n\
    With a secret from `certs secret`, two keys of [peers] replace the eight files: cluster and secret_file.\n\
    Paths in the file are relative to it. All keys: docs/operations/configuration.md")]
pub(crate) struct ServeArgs {
    /// Settings file (TOML)
    #[arg(short, long, value_name = "FILE", env = FILE_VARIABLE)]
    config: Option<PathBuf>,

    /// [node] id; also RAFT_NODE_ID
    #[arg(long, value_name = "ID")]
    node_id: Option<String>,

    /// [node] data_dir; also DATA_DIR
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,

    /// [edge] listen; GRPC_PORT sets only its port
    #[arg(long, value_name = "HOST:PORT")]
    listen_addr: Option<String>,

    /// [peers] listen
    #[arg(long, value_name = "HOST:PORT")]
    raft_addr: Option<String>,

    /// [peers] list: another node as ID:HOST:PORT; repeatable or comma-separated; also RAFT_PEERS
    #[arg(long, value_name = "ID:HOST:PORT", value_delimiter = ',')]
    peers: Vec<String>,

    /// For one start after the disk has failed or was detached: drop a torn end of the log, as after a reboot
    #[arg(long)]
    distrust_page_cache: bool,
}

impl ServeArgs {
    /// What a command line without flags gives.
    pub(crate) fn without_flags() -> Self {
        let file = std::env::var_os(FILE_VARIABLE).filter(|path| !path.is_empty());
        Self { config: file.map(PathBuf::from), ..Self::default() }
    }

    /// A command line that names this file, whatever the variable says.
    pub(crate) fn of_file(file: &Path, node_id: Option<u64>, data_dir: Option<&Path>) -> Self {
        Self {
            config: Some(file.to_owned()),
            node_id: node_id.map(|id| id.to_string()),
            data_dir: data_dir.and_then(Path::to_str).map(str::to_owned),
            ..Self::default()
        }
    }

    /// The settings, and where each of them comes from.
    pub(crate) fn load(self, default_file: Option<&Path>, sections: &[Section]) -> Result<(Config, Origins), Failure> {
        let mut flags = Vec::new();
        let id = self.node_id.as_deref().map(aliases::node_id);
        flags.extend(id.map(|id| ("node", "id", id)));
        let mut text = |section, key, value: Option<String>| {
            flags.extend(value.map(|value| (section, key, Value::String(value))));
        };
        text("node", "data_dir", self.data_dir);
        text("edge", "listen", self.listen_addr);
        text("peers", "listen", self.raft_addr);
        if !self.peers.is_empty() {
            let peers = aliases::peers(self.peers.iter().map(String::as_str));
            let peers = peers.map_err(|why| Failure::new(format!("--peers {why}")))?;
            flags.push(("peers", "list", peers));
        }

        let (mut config, origins) =
            sources::load(self.config.as_deref().or(default_file), std::env::vars_os(), flags, sections)?;
        config.wal.distrust_page_cache = self.distrust_page_cache;
        Ok((config, origins))
    }
}

/// The settings in `file`, with no variables but those of the host's `sections`.
pub(crate) fn load_isolated(file: &Path, sections: &[Section]) -> Result<(Config, Origins), Failure> {
    sources::load(Some(file), section_variables(sections), Vec::new(), sections)
}

/// The variables of this process that set keys of the host's `sections`.
pub(crate) fn section_variables(sections: &[Section]) -> impl Iterator<Item = (OsString, OsString)> {
    std::env::vars_os().filter(move |(name, _)| sections.iter().any(|section| section.has_variable(name)))
}
