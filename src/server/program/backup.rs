//! `backup verify` and `backup restore`, which work on local files.

use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};

use super::output::{self, FormatArgs, count, say};
use crate::backup::{BackupLimits, Job, Verified, verify_file_into};
use crate::core::Versions;
use crate::node::recover::NewCluster;
use crate::node::untyped::replica::AnyReplica;
use crate::quic::CredentialFiles;
use crate::quic::Credentials;
use crate::server::failure::{Context, Failure};
use crate::server::host::Host;
use crate::server::units::Unit;

/// The sections of the router's state whose records are counted.
const COUNTED: [&str; 4] = ["services", "sidecars", "pipelines", "groups"];

/// Verify a backup file by restoring it into a temporary state.
///
/// Needs no cluster. The exit code is 0 only if the file can be restored.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  conveyor-raft backup verify nightly-1.snapshot")]
pub struct FileArgs {
    /// Backup file
    file: PathBuf,

    /// Refuse files larger than this, compressed or uncompressed; in bytes or with a unit as in 8GiB
    #[arg(long, value_name = "BYTES", default_value_t = 4 << 30, value_parser = Unit::Bytes.any::<u64>())]
    max_bytes: u64,

    #[command(flatten)]
    format: FormatArgs,
}

/// Create the data directory of a new cluster from a backup file.
///
/// The new cluster starts with one member, the state of the backup, and the cluster id of the new certificates.
/// Members and clients of the old cluster cannot connect to it. Start the node with `join = true` and no list, then
/// add other nodes. Everything is verified before anything is written, and nothing is overwritten.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
        conveyor-raft certs init --dir new-certs --cluster shop-2 --node 1 --node 2 --node 3\n  \
        conveyor-raft certs add --dir new-certs --cluster shop-2 --node 1 --secret-file secret   \
        # instead, with a secret\n  \
        conveyor-raft backup restore nightly-1.snapshot --data-dir /var/lib/conveyor-raft \
        --certs new-certs --node 1 --address 10.0.0.1:50052 \
        --client-endpoint https://10.0.0.1:50051\n\
        All steps: docs/backups.md")]
pub struct RestoreArgs {
    #[command(flatten)]
    file: FileArgs,

    /// Data directory to create; must not exist
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// Certificates of the new cluster, as written by `certs init`, or by `certs add` from a secret: node-N/,
    /// peer-ca.pem, peer-ca.crl
    #[arg(long)]
    certs: PathBuf,

    /// Node id of the first member
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    node: u64,

    /// Address at which other nodes will reach it
    #[arg(long, value_name = "HOST:PORT")]
    address: String,

    /// Address at which clients will reach it
    #[arg(long, value_name = "URL")]
    client_endpoint: String,

    /// Only verify, and show what would be done
    #[arg(long)]
    dry_run: bool,
}

pub fn verify(host: &Host, args: &FileArgs) -> Result<(), Failure> {
    let (backup, _) = args.read(host)?;
    if args.format.json() {
        say!("{}", output::json(&backup.fields())?)
    } else {
        args.print(&backup);
        say!("All checks passed.");
    }
    Ok(())
}

pub fn restore(host: &Host, args: &RestoreArgs) -> Result<(), Failure> {
    let (backup, mut replica) = args.file.read(host)?;
    let credentials = Credentials::load(&CredentialFiles::in_dir(&args.certs, args.node))?;
    let new = NewCluster {
        peer_address: Some(args.address.clone()),
        client_endpoint: Some(args.client_endpoint.clone()),
        ..NewCluster::new(credentials.cluster(), credentials.node())
    };
    let info = &backup.verified.info;
    info.check_restore(&args.data_dir, &new)?;
    let mut fields = backup.fields();
    if !args.file.format.json() {
        args.file.print(&backup);
    }
    let me = if args.dry_run {
        None
    } else {
        Some(info.found(replica.state(), &args.data_dir, &new, &Job::at_rate(u64::MAX))?)
    };
    match me {
        _ if args.file.format.json() => {
            fields["restored"] = me.map(|me| me.to_string()).into();
            say!("{}", output::json(&fields)?);
        }
        None => say!(
            "would create {}, node {} of the new cluster {}. Nothing was changed.",
            args.data_dir.display(),
            new.node,
            new.cluster
        ),
        Some(me) => say!(
            "Restored. The first member of cluster {} is {me}. Start it with data_dir = {:?}, the new \
             certificates, no list and join = true under [peers]; then add other nodes (`members add`).",
            new.cluster,
            args.data_dir.display().to_string()
        ),
    }
    if !args.file.format.json() {
        print_needed_settings(Versions::unpack(info.feature_level));
    }
    Ok(())
}

/// Names the settings without which no node of a new cluster at these versions starts or joins.
pub(super) fn print_needed_settings(versions: Versions) {
    if versions.has_large_commands() {
        say!("Every node of the new cluster needs large_commands = true under [node].");
    }
}

impl FileArgs {
    fn read(&self, host: &Host) -> Result<(Backup, AnyReplica), Failure> {
        let limits = BackupLimits { max_bytes: self.max_bytes, ..BackupLimits::default() };
        let mut replica = host.machines.temporary(&std::env::temp_dir(), None)?;
        let machine = &mut replica.state().machine;
        let verified = verify_file_into(&self.file, machine, limits).context(self.file.display())?;
        let sections = COUNTED.into_iter().filter(|_| host.router.is_some());
        let counts = sections.map(|section| (section, machine.count_section(section))).collect();
        Ok((Backup { verified, counts }, replica))
    }

    fn print(&self, Backup { verified: backup, counts }: &Backup) {
        let info = &backup.info;
        say!("{}", self.file.display());
        let size = count(backup.size);
        say!("  size        {size} bytes, {}", backup.compression);
        say!("  entry       {}", info.applied);
        say!("  log time    {}", output::time(info.time_us / 1000));
        say!("  digest      {:032x}", info.digest);
        say!("  cluster     {}", info.cluster);
        for (section, records) in counts {
            say!("  {section:<11} {}", count(*records));
        }
    }
}

/// A backup that passed every check, and the number of records in each section of its state.
struct Backup {
    verified: Verified<()>,
    counts: Vec<(&'static str, u64)>,
}

impl Backup {
    /// What is printed as JSON.
    fn fields(&self) -> Value {
        let backup = &self.verified;
        let info = &self.verified.info;
        let mut fields = json!({
            "size_bytes": backup.size,
            "compression": backup.compression.to_string(),
            "commit_index": info.applied.index,
            "term": info.applied.term,
            "timestamp": info.time_us / 1000,
            "digest": format!("{:032x}", info.digest),
            "cluster_id": info.cluster.to_string(),
            "feature_level": info.feature_level,
        });
        for &(section, records) in &self.counts {
            fields[section] = records.into();
        }
        fields
    }
}
