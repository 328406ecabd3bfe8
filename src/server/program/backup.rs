//! `backup verify` and `backup restore`, which work on local files.

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};

use super::first_member::{FirstMember, Flags, resolved};
use super::output::{self, FormatArgs, count, say};
use crate::backup::{BackupLimits, Job, UnreadableState, Verified, verify_file_into};
use crate::core::Versions;
use crate::node::recover::NewCluster;
use crate::node::untyped::replica::AnyReplica;
use crate::server::failure::{Context, Failure};
use crate::server::host::{Application, Host};
use crate::server::units::Unit;

/// Verify a backup file by restoring it into a temporary state.
///
/// Needs no cluster. The exit code is 0 only if this program can restore the file with all its values.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  {program} backup verify nightly-1.snapshot")]
pub(crate) struct FileArgs {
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
/// The new cluster starts with one member and the state of the backup. It needs a new name or new certificates, so
/// that members of the old cluster cannot connect to it. Restore on one node only, start it, and add the other nodes
/// with empty directories. With --config, that node must have the lowest id in its list. Everything is verified before
/// anything is written, and nothing is overwritten.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
        {program} backup restore nightly-1.snapshot --config node.toml\n  \
        {program} backup restore nightly-1.snapshot \\\n    \
        --data-dir /var/lib/shop/data-2 --certs new-certs --node 1 \\\n    \
        --address 10.0.0.1:50052 --client-endpoint https://10.0.0.1:50051\n\
        All steps: docs/operations/backups.md")]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    file: FileArgs,

    /// Settings with which the node will run, read as by `serve`; they give the directory, the id, the addresses and
    /// the credentials, unless a flag does
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Data directory to create; must not exist, unless it is a mount point or a link without a log or a store
    #[arg(long, value_name = "DIR", required_unless_present = "config")]
    data_dir: Option<PathBuf>,

    /// Certificates of the new cluster, as written by `certs init`, or by `certs add` from a secret: node-N/,
    /// peer-ca.pem, peer-ca.crl
    #[arg(long, required_unless_present = "config")]
    certs: Option<PathBuf>,

    /// Node id of the first member
    #[arg(long, value_name = "ID", required_unless_present = "config")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    node: Option<u64>,

    /// Address at which other nodes will reach it
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "config")]
    address: Option<String>,

    /// Address at which clients will reach it
    #[arg(long, value_name = "URL", required_unless_present = "config")]
    client_endpoint: Option<String>,

    /// Only verify, and show what would be done
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn verify(host: &Host, args: &FileArgs) -> Result<(), Failure> {
    let (backup, _) = args.read(host)?;

    args.print(&backup);
    if args.format.json() {
        say!("{}", output::json(&backup.fields())?);
    } else {
        say!("All checks passed.");
    }
    Ok(())
}

pub(crate) async fn restore(host: &Host, args: &RestoreArgs) -> Result<(), Failure> {
    let (data_dir, new) = args.target(host).await?;
    let (backup, mut replica) = args.file.read(host)?;
    let info = &backup.verified.info;
    let place = info.check_restore(&data_dir, &new)?;

    args.file.print(&backup);
    let me =
        if args.dry_run { None } else { Some(info.found(replica.state(), &place, &new, &Job::at_rate(u64::MAX))?) };

    if args.file.format.json() {
        let mut fields = backup.fields();
        fields["restored"] = me.map(|me| me.to_string()).into();
        say!("{}", output::json(&fields)?);
        return Ok(());
    }
    match me {
        None => say!(
            "would create {}, node {} of the new cluster {}. Nothing was changed.",
            data_dir.display(),
            new.node,
            new.cluster
        ),
        Some(me) => {
            say!("Restored. The first member of cluster {} is {me}.", new.cluster);
            print_next_steps(&data_dir);
        }
    }
    print_needed_settings(Versions::unpack(info.feature_level));
    Ok(())
}

impl RestoreArgs {
    /// The directory to create, and its cluster.
    async fn target(&self, host: &Host) -> Result<(PathBuf, NewCluster), Failure> {
        let flags = Flags {
            config: self.config.as_deref(),
            data_dir: self.data_dir.as_deref(),
            data_dir_flag: "--data-dir",
            certs: self.certs.as_deref(),
            node: self.node,
            address: self.address.as_deref(),
            client_endpoint: self.client_endpoint.as_deref(),
        };
        let member = flags.member(host, None).await?.expect("clap requires the settings or all flags");
        let FirstMember { data_dir, mut new, single_listener, lowest_listed } = member;

        // Other systems are restored on every node. Here each of them would then lead a cluster of its own.
        let node = new.node;
        if let Some(lowest) = lowest_listed.filter(|lowest| *lowest < node) {
            return Err(Failure::new(format!(
                "restore on one node only, which is node {lowest}, the lowest id in [peers] list: node {node} starts \
                 with an empty directory, and gets the state when you add it. To restore on node {node} instead of \
                 node {lowest}, take the lower ids out of its list for this command"
            )));
        }

        // A backup has no addresses to fall back on.
        new.peer_address = new.peer_address.or(single_listener);
        if new.peer_address.is_none() {
            return Err(Failure::new(
                "the settings have no address at which other nodes can dial this one: set [peers] advertise, or give \
                 --address",
            ));
        }
        Ok((data_dir, new))
    }
}

/// Says how to start the cluster whose first directory was just made.
pub(super) fn print_next_steps(data_dir: &Path) {
    // `chown -R` does not follow a link.
    say!(
        "Make the node's user the owner of {} with `chown -R`, and start the node with data_dir {} and the new \
         cluster's name or certificates. Set join = true under [peers], unless it has single = true. Then start the \
         other nodes with empty directories, and add them (`members add`, or `members promote` with auto_join).",
        resolved(data_dir).display(),
        data_dir.display()
    );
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
        let verified = verify_file_into(&self.file, machine, limits);
        let verified = verified.map_err(|error| explain(host, error)).context(self.file.display())?;

        let sections = host.application.iter().flat_map(|application| application.counted);
        let counts = sections.map(|&section| (section, machine.count_section(section))).collect();
        Ok((Backup { verified, counts }, replica))
    }

    /// Prints what people need to know, unless the format is one for programs.
    fn print(&self, Backup { verified: backup, counts }: &Backup) {
        if self.format.json() {
            return;
        }

        let info = &backup.info;
        say!("{}", self.file.display());
        let size = count(backup.size);
        say!("  size        {size} bytes, {}", backup.compression);
        say!("  entry       {}", info.applied);
        say!("  log time    {}", output::time(info.time_us / 1000));
        say!("  digest      {}", output::digest(&format!("{:032x}", info.digest)));
        say!("  cluster     {}", info.cluster);
        for (section, records) in counts {
            say!("  {section:<11} {}", count(*records));
        }
    }
}

/// A backup does not name its state machine, so that of another one shows only as a state that cannot be read.
fn explain(host: &Host, error: io::Error) -> Failure {
    if !error.get_ref().is_some_and(|cause| cause.is::<UnreadableState>()) {
        return error.into();
    }

    let hint = match &host.application {
        Some(Application { name, .. }) => format!(
            "This program reads only the backups of {name}: if the file belongs to a service with a state machine of \
             its own"
        ),
        None => "If the file belongs to another service".to_owned(),
    };
    Failure::new(format!(
        "no checksum has failed, but this program cannot read the state: {error}. {hint}, run this command with that \
         service's program"
    ))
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
