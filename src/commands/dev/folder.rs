//! The directory of a trial cluster: its secret, the settings of its nodes, and what a client needs.

use std::fs::{self, Permissions};
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::ports::free_ports;
use crate::grpc::{EdgeFiles, EdgeIdentity};
use crate::pki::certs::ClusterCa;
use crate::quic::{ClientRole, CredentialFiles, Secret};
use crate::server::failure::{Context, Failure};
use crate::text::{parse_toml, read_text};

/// The directory holds a secret, and the key of an operator.
pub(super) const MODE: u32 = 0o700;
const MARK: &str = "made-by-dev.toml";
/// What `conveyor-raft dev` has written before 0.3.0, in place of the mark and the settings.
const OLD_MARK: &str = "dev.toml";
const CLIENT: &str = "client.toml";
const CERTS: &str = "certs";
const CA: &str = "certs/client-ca.pem";
const CERT: &str = "certs/clients/operator.pem";
const KEY: &str = "certs/clients/operator.key";
const SECRET: &str = "secret";
const DEFAULT_NODES: u64 = 3;
/// The longest path of a directory in which the sockets of its nodes fit into the address of a unix socket.
const MAX_PATH_FOR_SOCKETS: usize = 80;
const LINK: &str = "link";

pub(super) struct Folder {
    /// The path is absolute, since it is printed in commands for other shells.
    path: PathBuf,
    /// Holds a link to the directory, if its own path is too long for the sockets in it.
    linked_from: Option<TempDir>,
    nodes: u64,
    /// New settings have no TLS for clients.
    is_plain: bool,
    /// The ports, if this process has chosen them.
    new_ports: Vec<Ports>,
}

/// The ports of a node for its peers, its clients and its metrics.
type Ports = [u16; 3];

/// The file by which `dev` knows a directory of its own.
#[derive(Serialize, Deserialize)]
struct Mark {
    /// The state machine of another program could not read the logs.
    program: String,
    nodes: u64,
}

#[derive(Deserialize)]
struct OldMark {
    nodes: Vec<OldPorts>,
}

#[derive(Deserialize)]
struct OldPorts {
    peers: u16,
    clients: u16,
}

/// The settings file of a node.
pub(super) fn settings(dir: &Path, node: u64) -> PathBuf {
    dir.join(format!("node-{node}.toml"))
}

impl Folder {
    /// Continues a directory that `program` has made, or fills a new or empty one.
    pub(super) fn open(dir: &Path, program: &str, nodes: Option<u64>, is_plain: bool) -> Result<Self, Failure> {
        let path = std::path::absolute(dir).context(format!("cannot use {dir:?}"))?;
        let mark_file = path.join(MARK);
        let is_too_long = is_plain && path.as_os_str().len() > MAX_PATH_FOR_SOCKETS;
        let mut folder = Self {
            path: path.clone(),
            linked_from: is_too_long.then(|| link_to(&path)).transpose()?,
            nodes: nodes.unwrap_or(DEFAULT_NODES),
            is_plain,
            new_ports: Vec::new(),
        };
        if !mark_file.exists() {
            if is_plain && path.join(OLD_MARK).exists() {
                folder.adopt()?;
            } else {
                folder.make_empty()?;
                folder.fill()?;
            }
            // The mark comes last, so that a directory which lacks a file is not continued.
            write(&mark_file, &toml::to_string(&Mark { program: program.to_owned(), nodes: folder.nodes })?)?;
        }

        let mark: Mark = parse_toml(&read_text(&mark_file)?).context(mark_file.display())?;
        if mark.program != program {
            return Err(Failure::new(format!(
                "{} was made by the program {}: choose another directory or, if that is this service, change the name \
                 in {MARK}",
                path.display(),
                mark.program
            )));
        }
        if nodes.is_some_and(|nodes| nodes != mark.nodes) {
            return Err(Failure::new(format!(
                "{} was made with --nodes {}: give that number, or choose another directory",
                path.display(),
                mark.nodes
            )));
        }
        Ok(Self { nodes: mark.nodes, ..folder })
    }

    fn make_empty(&self) -> Result<(), Failure> {
        let what = format!("cannot use {}", self.path.display());
        fs::create_dir_all(&self.path).context(&what)?;
        if fs::read_dir(&self.path).context(&what)?.next().is_some() {
            return Err(Failure::new(format!(
                "{} is not empty and was not made by this program's `dev`: choose another directory",
                self.path.display()
            )));
        }
        fs::set_permissions(&self.path, Permissions::from_mode(MODE)).context(what)
    }

    fn fill(&mut self) -> Result<(), Failure> {
        // A backup can be restored only into a cluster with another name.
        let cluster = format!("dev-{:08x}", getrandom::u32().context("cannot choose a name for the cluster")?);
        let secret = Secret::generate()?;
        secret.save(self.secret())?;
        ClusterCa::from_secret(&secret, &cluster)?.export_client(self.certs(), ClientRole::Operator, "operator")?;
        self.choose_ports(&cluster)
    }

    /// Writes the settings for the logs and the ports of a directory from before 0.3.0.
    fn adopt(&mut self) -> Result<(), Failure> {
        let file = self.path.join(OLD_MARK);
        let old: OldMark = parse_toml(&read_text(&file)?).context(file.display())?;
        self.nodes = old.nodes.len() as u64;

        let is_taken = |port: &u16| old.nodes.iter().any(|node| [node.peers, node.clients].contains(port));
        let free = free_ports::<3>(self.nodes)?.concat();
        let nodes = old.nodes.iter().zip(free.into_iter().filter(|port| !is_taken(port)));
        let ports = Vec::from_iter(nodes.map(|(node, metrics)| [node.peers, node.clients, metrics]));
        self.write_settings("dev", &ports)
    }

    fn choose_ports(&mut self, cluster: &str) -> Result<(), Failure> {
        self.new_ports = free_ports(self.nodes)?;
        self.write_settings(cluster, &self.new_ports)
    }

    fn write_settings(&self, cluster: &str, ports: &[Ports]) -> Result<(), Failure> {
        for (id, own) in (1..).zip(ports) {
            write(&settings(&self.path, id), &self.node_settings(cluster, id, *own, ports))?;
        }
        let endpoints = self.ids().map(|id| self.endpoint(id)).collect::<Result<Vec<_>, _>>()?;
        let client = format!("endpoints = {endpoints:?}\nca = {CA:?}\ncert = {CERT:?}\nkey = {KEY:?}\n");
        write(&self.client_settings(), &client)
    }

    fn node_settings(&self, cluster: &str, id: u64, [peers, clients, metrics]: Ports, all: &[Ports]) -> String {
        let list = (1..).zip(all).map(|(id, node)| format!("    {{ id = {id}, addr = \"127.0.0.1:{}\" }},\n", node[0]));
        let members = match all {
            [_] => "single = true".to_owned(),
            _ => format!("list = [\n{}]", String::from_iter(list)),
        };
        let credentials = if self.secret().exists() {
            format!("cluster = {cluster:?}\nsecret_file = {SECRET:?}")
        } else {
            // The logs of the earliest releases belong to the cluster id in their certificates.
            let CredentialFiles { ca, cert, key, crl } = CredentialFiles::in_dir(CERTS, id);
            format!("ca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\ncrl = {crl:?}")
        };
        // Without TLS, only the clients of a socket can be operators.
        let security = match self.is_plain {
            true => format!("plaintext = \"loopback\"\noperator_socket = \"node-{id}.sock\"\n"),
            false => String::new(),
        };

        format!(
            "[node]\nid = {id}\ndata_dir = \"node-{id}\"\n\n\
             [peers]\n{credentials}\nlisten = \"127.0.0.1:{peers}\"\n{members}\n\n\
             [edge]\nlisten = \"127.0.0.1:{clients}\"\n{security}\n\
             [metrics]\nlisten = \"127.0.0.1:{metrics}\"\n\n\
             [backup]\ndir = \"backups-{id}\"\n\n\
             [snapshots]\n# A trial stays small.\nhistory_bytes = 0\n\n\
             [wal]\n# The data of a trial does not need a reliable file system.\nallow_unsupported_fs = true\n"
        )
    }

    /// None in a directory that is continued, whose nodes know each other by their ports.
    pub(super) fn new_ports(&self) -> &[u16] {
        self.new_ports.as_flattened()
    }

    /// Starts a new directory over. The logs of its nodes may have the old ports, and nothing of value yet.
    pub(super) fn choose_other_ports(&mut self) -> Result<(), Failure> {
        for data in self.ids().map(|id| self.path.join(format!("node-{id}"))).filter(|data| data.exists()) {
            fs::remove_dir_all(&data).context(format!("cannot remove {}", data.display()))?;
        }
        self.choose_ports(&self.cluster()?)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The path by which the nodes are started and their sockets are reached. It may last only as long as `self`.
    pub(super) fn short_path(&self) -> PathBuf {
        self.linked_from.as_ref().map_or_else(|| self.path.clone(), |dir| dir.path().join(LINK))
    }

    pub(super) fn ids(&self) -> RangeInclusive<u64> {
        1..=self.nodes
    }

    pub(super) fn certs(&self) -> PathBuf {
        self.path.join(CERTS)
    }

    pub(super) fn secret(&self) -> PathBuf {
        self.path.join(SECRET)
    }

    pub(super) fn client_settings(&self) -> PathBuf {
        self.path.join(CLIENT)
    }

    /// The file that takes the output of a node.
    pub(super) fn log(&self, node: u64) -> PathBuf {
        self.path.join(format!("node-{node}.log"))
    }

    pub(super) fn operator(&self) -> Result<EdgeIdentity, Failure> {
        let [ca, cert, key] = [CA, CERT, KEY].map(|file| self.path.join(file));
        Ok(EdgeIdentity::load(&EdgeFiles { ca, cert, key, crl: None })?)
    }

    /// A text in the settings of a node as they are now. The server's own reader is of no use here, since it hands the
    /// host its sections, which happens only once in a process.
    fn setting(&self, node: u64, section: &str, key: &str) -> Result<Option<String>, Failure> {
        let file = settings(&self.path, node);
        let settings: toml::Table = parse_toml(&read_text(&file)?).context(file.display())?;
        Ok(settings.get(section).and_then(|keys| Some(keys.get(key)?.as_str()?.to_owned())))
    }

    pub(super) fn cluster(&self) -> Result<String, Failure> {
        Ok(self.setting(1, "peers", "cluster")?.unwrap_or_default())
    }

    pub(super) fn metrics(&self, node: u64) -> Result<Option<String>, Failure> {
        Ok(self.setting(node, "metrics", "listen")?.map(|listen| format!("http://{listen}/metrics")))
    }

    /// Where a node takes operators, if it takes any.
    pub(super) fn operator_endpoint(&self, node: u64) -> Result<String, Failure> {
        match self.setting(node, "edge", "operator_socket")? {
            Some(socket) => Ok(format!("unix:{}", self.short_path().join(socket).display())),
            None => self.endpoint(node),
        }
    }

    /// Where a node takes clients.
    pub(super) fn endpoint(&self, node: u64) -> Result<String, Failure> {
        let lacking = || Failure::new(format!("{} lacks [edge] listen", settings(&self.path, node).display()));
        let listen = self.setting(node, "edge", "listen")?.ok_or_else(lacking)?;
        if let Some(socket) = listen.strip_prefix("unix:") {
            return Ok(format!("unix:{}", self.short_path().join(socket).display()));
        }
        let is_plain = self.setting(node, "edge", "plaintext")?.is_some_and(|plaintext| plaintext == "loopback");
        let scheme = if is_plain { "http" } else { "https" };
        Ok(match listen.rsplit_once(':') {
            Some(("0.0.0.0", port)) => format!("{scheme}://127.0.0.1:{port}"),
            Some(("[::]", port)) => format!("{scheme}://[::1]:{port}"),
            _ => format!("{scheme}://{listen}"),
        })
    }
}

/// Makes a temporary directory with a link to `path`. It lies in `/tmp`, since `TMPDIR` may be long too.
fn link_to(path: &Path) -> Result<TempDir, Failure> {
    let what = format!("{} is too long for sockets, and /tmp takes no link to it", path.display());
    let dir = tempfile::Builder::new().permissions(Permissions::from_mode(MODE)).tempdir_in("/tmp").context(&what)?;
    std::os::unix::fs::symlink(path, dir.path().join(LINK)).context(what)?;
    Ok(dir)
}

fn write(path: &Path, text: &str) -> Result<(), Failure> {
    fs::write(path, text).context(format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(dir: &Path, program: &str, nodes: Option<u64>) -> String {
        Folder::open(dir, program, nodes, false).err().expect("refused").to_string()
    }

    #[test]
    fn only_the_same_program_continues_a_directory_and_with_its_number_of_nodes() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(Folder::open(dir.path(), "shop", Some(5), false).expect("new").ids(), 1..=5);
        for nodes in [None, Some(5)] {
            assert_eq!(Folder::open(dir.path(), "shop", nodes, false).expect("continued").ids(), 1..=5);
        }

        assert!(refusal(dir.path(), "shop", Some(3)).contains("--nodes 5"));
        assert!(refusal(dir.path(), "bank", None).contains("made by the program shop"));
    }

    #[test]
    fn a_directory_with_other_files_is_left_as_it_is() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).expect("a mode");
        // Only `conveyor-raft` has written this mark.
        fs::write(dir.path().join("dev.toml"), "nodes = []").expect("written");

        assert!(refusal(dir.path(), "shop", None).contains("is not empty"));
        assert_eq!(fs::read_dir(dir.path()).expect("a list").count(), 1);
        assert_eq!(fs::metadata(dir.path()).expect("metadata").permissions().mode() & 0o777, 0o755);
    }

    #[test]
    fn an_old_directory_without_a_secret_keeps_its_ports_and_its_certificates() {
        let dir = tempfile::tempdir().expect("a directory");
        let old = "nodes = [{ peers = 10001, clients = 10002 }, { peers = 10003, clients = 10004 }]";
        fs::write(dir.path().join(OLD_MARK), old).expect("written");

        let folder = Folder::open(dir.path(), "conveyor-raft", None, true).expect("continued");
        assert_eq!((folder.ids(), folder.new_ports()), (1..=2, &[][..]));
        assert_eq!(folder.endpoint(2).expect("an endpoint"), "http://127.0.0.1:10004");
        let setting = |key| folder.setting(2, "peers", key).expect("settings").expect(key);
        assert_eq!(["listen", "cert"].map(setting), ["127.0.0.1:10003", "certs/node-2/peer.pem"]);
    }

    #[test]
    fn the_endpoint_of_a_node_follows_its_edited_settings() {
        let dir = tempfile::tempdir().expect("a directory");
        let folder = Folder::open(dir.path(), "shop", Some(1), false).expect("new");
        let socket = format!("unix:{}/1.sock", dir.path().display());
        for (edge, endpoint) in [
            ("listen = '0.0.0.0:7'", "https://127.0.0.1:7"),
            ("listen = 'localhost:7'\nplaintext = 'loopback'", "http://localhost:7"),
            ("listen = 'unix:1.sock'\nplaintext = 'unix'", &socket),
        ] {
            fs::write(settings(dir.path(), 1), format!("[edge]\n{edge}")).expect("written");
            assert_eq!(folder.endpoint(1).expect("an endpoint"), endpoint);
        }
    }
}
