//! The first member of the cluster that `backup restore` or `recover` creates, from flags and a node's settings.

use std::path::{Path, PathBuf};

use crate::config::Member;
use crate::grpc::EdgeAddress;
use crate::network::can_be_dialled;
use crate::node::addresses::listed_address;
use crate::node::recover::NewCluster;
use crate::quic::{CredentialFiles, Credentials};
use crate::server::certificates::Certificates;
use crate::server::config::{Config, Origins, ServeArgs, UNIX, resolve};
use crate::server::edge_options;
use crate::server::failure::Failure;
use crate::server::host::Host;
use crate::server::start::node_id;
use crate::types::NodeId;

/// What the command line says about the first member. The other flags override the settings in `config`.
pub(super) struct Flags<'a> {
    pub(super) config: Option<&'a Path>,
    pub(super) data_dir: Option<&'a Path>,
    /// The name of the flag for `data_dir`.
    pub(super) data_dir_flag: &'static str,
    pub(super) certs: Option<&'a Path>,
    pub(super) node: Option<NodeId>,
    pub(super) address: Option<&'a str>,
    pub(super) client_endpoint: Option<&'a str>,
}

/// The data directory to create, and its cluster.
pub(super) struct FirstMember {
    pub(super) data_dir: PathBuf,
    /// An address is absent if no flag gives it, and the settings have none that can be dialled.
    pub(super) new: NewCluster,
    /// The listener of a node with `single`, which needs no address that can be dialled.
    pub(super) single_listener: Option<String>,
    /// The lowest id in the list of the settings, if they have one.
    pub(super) lowest_listed: Option<NodeId>,
}

impl Flags<'_> {
    /// Returns `None` if the flags name no new cluster. `old_node` is the id without settings or a flag for it.
    pub(super) async fn member(&self, host: &Host, old_node: Option<NodeId>) -> Result<Option<FirstMember>, Failure> {
        if let Some(file) = self.config {
            return self.member_with_settings(host, file).await.map(Some);
        }
        let (Some(data_dir), Some(certs), Some(node)) = (self.data_dir, self.certs, self.node.or(old_node)) else {
            return Ok(None);
        };

        let credentials = Credentials::load(&CredentialFiles::in_dir(certs, node))?;
        let new = self.cluster_of(&credentials);
        Ok(Some(FirstMember { data_dir: data_dir.to_owned(), new, single_listener: None, lowest_listed: None }))
    }

    async fn member_with_settings(&self, host: &Host, file: &Path) -> Result<FirstMember, Failure> {
        let (config, origins) = host.load(ServeArgs::of_file(file, self.node, self.data_dir))?;
        if self.data_dir.is_none() {
            check_data_dir(file, &config, &origins, self.data_dir_flag)?;
        }
        let node = node_id(&config)?;

        let credentials = match self.certs {
            Some(certs) => Credentials::load_with(&CredentialFiles::in_dir(certs, node), config.node.key_access())?,
            None => Certificates::new(&config, node)?.peers()?,
        };
        if credentials.node() != node {
            return Err(Failure::new(format!(
                "the certificate is for node {}, not {node}: use that node's certificate",
                credentials.node()
            )));
        }

        let mut new = self.cluster_of(&credentials);
        if new.peer_address.is_none() {
            new.peer_address = Some(peer_address(&config, node).await?).filter(|address| can_be_dialled(address));
        }
        if new.client_endpoint.is_none() {
            new.client_endpoint = client_endpoint(&config).await?;
        }

        Ok(FirstMember {
            // The flag is relative to the working directory, and not to the settings.
            data_dir: self.data_dir.map_or(config.node.data_dir, Path::to_owned),
            new,
            single_listener: config.peers.single.then_some(config.peers.listen),
            lowest_listed: config.peers.list.iter().map(|peer| peer.id).min(),
        })
    }

    fn cluster_of(&self, credentials: &Credentials) -> NewCluster {
        NewCluster {
            peer_address: self.address.map(str::to_owned),
            client_endpoint: self.client_endpoint.map(str::to_owned),
            ..NewCluster::new(credentials.cluster(), credentials.node())
        }
    }
}

/// Refuses a variable that leads away from the file's data directory. The node may run without that variable, and would
/// then start empty.
fn check_data_dir(file: &Path, config: &Config, origins: &Origins, flag: &str) -> Result<(), Failure> {
    let chosen = &config.node.data_dir;
    let other = config.data_dir_of_file.as_ref().filter(|of_file| resolved(of_file) != resolved(chosen));
    let (Some(of_file), Some(variable)) = (other, origins.get(&("node".to_owned(), "data_dir".to_owned()))) else {
        return Ok(());
    };
    Err(Failure::new(format!(
        "the variable {variable} names the data directory {}, but {} names {}: unset the variable, or give the \
         directory that the node will use with {flag}",
        chosen.display(),
        file.display(),
        of_file.display()
    )))
}

/// The absolute path without symbolic links, as far as it exists.
pub(super) fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let through = |existing: &Path| {
        let mut real = existing.canonicalize().ok()?;
        real.extend(path.strip_prefix(existing).ok()?);
        Some(real)
    };
    path.ancestors().find_map(through).unwrap_or_else(|| path.clone())
}

/// The address that the settings give the node for its peers.
async fn peer_address(config: &Config, node: NodeId) -> Result<String, Failure> {
    let peers = &config.peers;
    if let Some(address) = &peers.advertise {
        return Ok(address.clone());
    }

    let listen = resolve("[peers] listen", &peers.listen).await?;
    let list: Vec<_> = peers.list.iter().map(|peer| Member { node: peer.id, address: peer.addr.clone() }).collect();
    let listed = listed_address(&list, node).filter(|_| listen.ip().is_unspecified());
    Ok(listed.map_or_else(|| listen.to_string(), str::to_owned))
}

/// The endpoint that the node will give to clients, if that is known before it listens.
async fn client_endpoint(config: &Config) -> Result<Option<String>, Failure> {
    let edge = &config.edge;
    let listener = match edge.listen.strip_prefix(UNIX) {
        Some(path) => EdgeAddress::Unix(path.into()),
        None => EdgeAddress::Tcp(resolve("[edge] listen", &edge.listen).await?),
    };

    let has_any_port = matches!(listener, EdgeAddress::Tcp(address) if address.port() == 0);
    if has_any_port && edge.advertise.is_none() {
        return Ok(None);
    }
    Ok(Some(edge_options::endpoint(config, &listener)).filter(|endpoint| !endpoint.is_empty()))
}
