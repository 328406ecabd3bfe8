//! Three server processes on this machine, with their data on the disk of the target directory.
//!
//! This file is no part of `common/mod.rs`, which packages without rustls include too.
#![allow(dead_code, reason = "each bench uses a part of it")]

#[path = "ports.rs"]
mod ports;

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use conveyor_raft::grpc::EdgeFiles;
use rustls::client::Resumption;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tempfile::TempDir;

pub(crate) const NODES: usize = 3;

/// A program, and how clients connect to it.
pub(crate) struct Side {
    pub(crate) name: String,
    pub(crate) program: PathBuf,
    pub(crate) is_etcd: bool,
    pub(crate) has_tls: bool,
}

pub(crate) struct Servers {
    /// Where clients connect.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) tls: Option<Arc<ClientConfig>>,
    processes: Vec<Child>,
    folder: TempDir,
}

impl Servers {
    /// `certs_program` is a `conveyor-raft` that makes the certificates. The nodes may not
    /// listen yet when this returns.
    pub(crate) fn start(side: &Side, certs_program: &Path, is_test: bool) -> Self {
        Self::start_with(side, certs_program, is_test, &[])
    }

    /// As [`start`](Self::start), with further variables in the environment of the nodes.
    pub(crate) fn start_with(side: &Side, certs_program: &Path, is_test: bool, variables: &[(&str, &str)]) -> Self {
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        // On a loopback address of this process, no other program takes a port before its node has started.
        let [_, a, b, c] = std::process::id().to_be_bytes();
        let host = Ipv4Addr::new(127, a + 1, b, c);
        let free = ports::free_addresses(host, 2 * NODES);
        let (clients, peers) = free.split_at(NODES);
        make_certificates(certs_program, folder.path(), host);
        let mut servers = Self {
            addresses: clients.to_vec(),
            tls: side.has_tls.then(|| client_config(folder.path())),
            processes: Vec::new(),
            folder,
        };
        for (node, listen) in (1..).zip(clients) {
            let folder = servers.folder.path();
            let mut command = Command::new(&side.program);
            command.current_dir(folder).envs(variables.iter().copied());
            if side.is_etcd {
                etcd(&mut command, side, node, *listen, peers)
            } else {
                let file = folder.join(format!("node-{node}.toml"));
                fs::write(&file, settings(side, node, is_test)).expect("a file");
                serve(command.arg("serve").arg("--config").arg(file), node, *listen, peers);
            }
            let log = File::create(servers.log(node)).expect("a file");
            command.stdin(Stdio::null()).stdout(Stdio::null());
            let process = command.stderr(log).spawn().expect("the server starts");
            servers.processes.push(process);
        }
        servers
    }

    /// The files of a client that may write.
    pub(crate) fn client_files(&self) -> EdgeFiles {
        let certs = self.folder.path().join("certs");
        EdgeFiles {
            ca: certs.join("client-ca.pem"),
            cert: certs.join("clients/fleet.pem"),
            key: certs.join("clients/fleet.key"),
            crl: None,
        }
    }

    pub(crate) fn process_ids(&self) -> [u32; NODES] {
        std::array::from_fn(|node| self.processes[node].id())
    }

    /// The user and system time of each node so far, in seconds.
    pub(crate) fn processor_seconds(&self) -> [f64; NODES] {
        std::array::from_fn(|node| processor_seconds(self.processes[node].id()))
    }

    /// The resident bytes of each node.
    pub(crate) fn memory(&self) -> [f64; NODES] {
        std::array::from_fn(|node| {
            let status = fs::read_to_string(format!("/proc/{}/status", self.processes[node].id()));
            let status = status.expect("the node's status");
            let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
            let kib = line.and_then(|line| line.trim_end_matches("kB").trim().parse::<f64>().ok());
            kib.expect("the node runs") * 1024.0
        })
    }

    /// The file name of each node's newest snapshot. Names sort by index.
    pub(crate) fn newest_snapshots(&self) -> [Option<String>; NODES] {
        std::array::from_fn(|node| {
            let dir = self.folder.path().join(format!("data-{}", node + 1));
            let entries = fs::read_dir(dir).ok()?;
            let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
            let is_snapshot = |name: &String| name.starts_with("snap-") && !name.ends_with(".partial");
            names.filter(is_snapshot).max()
        })
    }

    pub(crate) fn assert_running(&mut self) {
        for process in &mut self.processes {
            let status = process.try_wait().expect("a child process");
            assert_eq!(status, None, "a node has ended");
        }
    }

    fn log(&self, node: usize) -> PathBuf {
        self.folder.path().join(format!("node-{node}.log"))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
        }
        for process in &mut self.processes {
            let _ = process.wait();
        }
        for node in (1..=NODES).filter(|_| std::thread::panicking()) {
            let log = fs::read_to_string(self.log(node)).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(10)..].join("\n");
            eprintln!("The log of node {node} ends with:\n{last}");
        }
    }
}

pub(crate) fn processor_seconds(process: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).expect("the process runs");
    let (_, fields) = stat.rsplit_once(") ").expect("a name");
    let ticks = fields.split(' ').skip(11).take(2);
    let ticks: f64 = ticks.map(|field| field.parse::<f64>().expect("a number")).sum();
    ticks / rustix::param::clock_ticks_per_second() as f64
}

/// Makes a relative path absolute, since the nodes run in another directory. A bare name is left for `PATH`.
pub(crate) fn locate(program: &str) -> PathBuf {
    if program.contains('/') { std::path::absolute(program).expect("a path") } else { program.into() }
}

/// Returns `None` if the program is not installed.
pub(crate) fn etcd_version(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.lines().find_map(|line| line.strip_prefix("etcd Version:"));
    version.map(|version| version.trim().to_owned())
}

fn make_certificates(program: &Path, folder: &Path, host: Ipv4Addr) {
    let init = format!("certs init --cluster fleet --node 1 --node 2 --node 3 --host {host}");
    for arguments in [&init, "certs client fleet --role writer"] {
        let mut command = Command::new(program);
        let made = command.current_dir(folder).args(arguments.split(' '));
        let made = made.output().expect("the program runs");
        let error = String::from_utf8_lossy(&made.stderr);
        assert!(made.status.success(), "{arguments}: {error}");
    }
}

fn client_config(folder: &Path) -> Arc<ClientConfig> {
    let certificate = |name| CertificateDer::from_pem_file(folder.join(name)).expect(name);
    let key = PrivateKeyDer::from_pem_file(folder.join("certs/clients/fleet.key"));
    let mut roots = RootCertStore::empty();
    roots.add(certificate("certs/client-ca.pem")).expect("a CA");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let chain = vec![certificate("certs/clients/fleet.pem")];
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("TLS 1.3")
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key.expect("a key"))
        .expect("a certificate with its key");
    config.alpn_protocols = vec![b"h2".to_vec()];
    // The connections stand for separate programs, which share no sessions.
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

fn settings(side: &Side, node: usize, is_test: bool) -> String {
    let edge = if side.has_tls {
        format!(
            "client_ca = 'certs/client-ca.pem'\n\
             cert = 'certs/node-{node}/edge.pem'\n\
             key = 'certs/node-{node}/edge.key'"
        )
    } else {
        "plaintext = 'loopback'".to_owned()
    };
    // A test runs unoptimised nodes beside other tests.
    let of_test = if is_test {
        "segment_bytes = 8388608\n[raft]\nelection_timeout_min_ms = 500\nelection_timeout_max_ms = 1000"
    } else {
        ""
    };
    format!(
        "[peers]\n\
         ca = 'certs/peer-ca.pem'\n\
         crl = 'certs/peer-ca.crl'\n\
         cert = 'certs/node-{node}/peer.pem'\n\
         key = 'certs/node-{node}/peer.key'\n\
         [edge]\n{edge}\n\
         [wal]\nallow_unsupported_fs = true\n\
         {of_test}\n"
    )
}

/// Names the node, its data and all addresses by flags, which no variable of the environment overrides.
fn serve(command: &mut Command, node: usize, listen: SocketAddr, peers: &[SocketAddr]) {
    command.args([
        format!("--node-id={node}"),
        format!("--data-dir=data-{node}"),
        format!("--listen-addr={listen}"),
        format!("--raft-addr={}", peers[node - 1]),
    ]);
    let others = (1..).zip(peers).filter(|(id, _)| *id != node);
    command.args(others.map(|(id, peer)| format!("--peers={id}:{peer}")));
}

fn etcd(command: &mut Command, side: &Side, node: usize, listen: SocketAddr, peers: &[SocketAddr]) {
    let scheme = if side.has_tls { "https" } else { "http" };
    let members = (1..).zip(peers);
    let members: Vec<_> = members.map(|(id, address)| format!("{id}=http://{address}")).collect();
    command.args([
        format!("--name={node}"),
        format!("--data-dir=data-{node}"),
        format!("--listen-client-urls={scheme}://{listen}"),
        format!("--advertise-client-urls={scheme}://{listen}"),
        format!("--listen-peer-urls=http://{}", peers[node - 1]),
        format!("--initial-advertise-peer-urls=http://{}", peers[node - 1]),
        format!("--initial-cluster={}", members.join(",")),
        "--logger=zap".to_owned(),
        "--log-level=error".to_owned(),
    ]);
    if side.has_tls {
        command.args([
            format!("--cert-file=certs/node-{node}/edge.pem"),
            format!("--key-file=certs/node-{node}/edge.key"),
            "--trusted-ca-file=certs/client-ca.pem".to_owned(),
            "--client-cert-auth".to_owned(),
        ]);
    }
    // Variables that are set for another etcd on this machine are not meant for these.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ETCD_") {
            command.env_remove(name);
        }
    }
}
