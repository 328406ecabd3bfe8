//! `certs`.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;

use crate::commands::output::{self, FormatArgs, say};
use crate::pki::certs::{
    self, CertificateInfo, CertsReport, ClusterCa, InitOptions, LEAF_DAYS, Revoke, Rotation, RotationStep,
};
use crate::quic::Secret;
use crate::server::failure::{Context, Failure};
use crate::server::program::{SECRET_VARIABLE, edge_hosts};
use crate::server::units::Unit;

const COPY: &str = "Copy node-N/, peer-ca.pem, peer-ca.crl, client-ca.pem and client-ca.crl to node N.";
const DAY: i64 = 24 * 60 * 60;

/// Create, renew, revoke and show certificates.
#[derive(Debug, Args)]
pub(crate) struct CertsArgs {
    #[command(subcommand)]
    command: CertsCommand,

    /// Directory of the cluster's certificates; `init` creates it
    #[arg(long, global = true, default_value = "certs")]
    dir: PathBuf,

    #[command(flatten)]
    format: FormatArgs,
}

#[derive(Debug, Subcommand)]
enum CertsCommand {
    /// Generate a secret from which nodes derive their own certificates.
    ///
    /// Give it to every node, as [peers] secret_file or CONVEYOR_RAFT_SECRET. Its holder can act as any node, so
    /// clients get certificates instead (`certs client --cluster`).
    #[command(after_help = "Example:\n  {program} certs secret --out cluster.secret")]
    Secret {
        /// Write a new file with mode 0600 instead of printing the secret
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Create a cluster id, two CAs, and certificates for the nodes and an operator.
    ///
    /// Peers and clients have separate CAs, so a client certificate is not accepted on a peer port. Copy node-N/,
    /// both *-ca.pem and both *-ca.crl to node N. Keep the CA keys off the nodes: they are only needed to issue
    /// further certificates (`certs add`). Key files are readable by their owner only. Existing files are never
    /// overwritten.
    #[command(after_help = "Example:\n  \
            {program} certs init --dir certs --cluster shop --node 1 --node 2 --node 3 \
            --host 10.0.0.1 --host shop.example.org")]
    Init {
        /// Cluster name, for people: 1 to 63 lower-case letters, digits and hyphens
        #[arg(long, value_name = "NAME")]
        cluster: String,

        #[command(flatten)]
        new: NewNodes,
    },
    /// Create certificates for further nodes of a cluster.
    ///
    /// For nodes that are about to be added (see `members add`). Needs the directory that `certs init` wrote,
    /// including both CA keys, or a secret. Existing files are never overwritten.
    #[command(after_help = "Example:\n  \
            {program} certs add --dir certs --node 4 --node 5 --host 10.0.0.4 --host 10.0.0.5")]
    Add {
        #[command(flatten)]
        new: NewNodes,

        #[command(flatten)]
        secret: FromSecret,
    },
    /// Create a certificate for another client.
    ///
    /// Writes clients/NAME.pem and .key; needs the CA keys that `certs init` wrote to the directory, or a secret.
    /// A reader may read and ask for the status, a writer may also propose commands, an operator may do everything.
    /// Existing files are never overwritten.
    #[command(after_help = "Examples:\n  \
            {program} certs client operator --role operator --cluster shop --secret-file cluster.secret\n  \
            {program} certs client shop-frontend --role writer --days 90 --dir certs")]
    Client {
        /// Client name: 1 to 63 lower-case letters, digits and hyphens
        name: String,

        /// reader, writer or operator
        #[arg(long)]
        role: String,

        #[command(flatten)]
        secret: FromSecret,

        #[command(flatten)]
        validity: Validity,
    },
    /// Renew certificates before they expire.
    ///
    /// New certificates with new keys and the same names replace the old ones; old keys are moved to the
    /// directory old. A running node loads its new files by itself. The old certificates stay valid until they
    /// expire: if a key was lost, also revoke its certificate by serial number.
    #[command(after_help = "Example:\n  {program} certs renew --node 1 --client operator --dir certs")]
    Renew {
        /// Node id; renews both certificates of the node; repeatable
        #[arg(long = "node", value_name = "ID", required_unless_present = "clients")]
        nodes: Vec<u64>,

        /// Client name; repeatable
        #[arg(long = "client", value_name = "NAME")]
        clients: Vec<String>,

        #[command(flatten)]
        validity: Validity,
    },
    /// Show the certificates in a directory: subject, expiry, serial number, fingerprint, key file mode.
    ///
    /// Needs no CA key. The state names the first problem found: revoked, issued by a CA that is not in the
    /// bundle, expired, not yet valid, or a key that others can read.
    #[command(after_help = "Example:\n  {program} certs show --dir certs")]
    Show,
    /// Revoke the certificates of a node or client before they expire.
    ///
    /// Adds their serial numbers to the revocation lists (peer-ca.crl, client-ca.crl). Copy the lists to every
    /// node: a running node loads them by itself and closes connections that use a revoked certificate. Revoking
    /// a certificate again changes nothing.
    #[command(
        group = ArgGroup::new("whom").required(true),
        after_help = "Examples:\n  \
            {program} certs revoke --node 3 --dir certs\n  \
            {program} certs revoke --client shop-frontend\n  \
            {program} certs revoke --serial 4f0c6a8d5e0f4a1b9c7d2e3f40516273"
    )]
    Revoke {
        /// Node id; revokes both certificates of the node
        #[arg(long, value_name = "ID", group = "whom")]
        node: Option<u64>,

        /// Client name
        #[arg(long, value_name = "NAME", group = "whom")]
        client: Option<String>,

        /// Serial number in hexadecimal, as shown by `certs show`
        #[arg(long, value_name = "HEX", group = "whom")]
        serial: Option<String>,
    },
    /// Replace the CAs of a running cluster.
    ///
    /// Without STEP, shows the current state and the next step. The steps are: trust (create new CAs; bundles
    /// contain old and new), issue (renew every certificate with the new CAs), retire (bundles contain only the
    /// new CAs). Copy the files of each step to every node before the next one. A step out of order is refused;
    /// an interrupted one is completed by running it again. Old keys are moved to the directory old.
    #[command(after_help = "Examples:\n  \
            {program} certs rotate --dir certs\n  \
            {program} certs rotate trust --dir certs")]
    Rotate {
        /// Step to run
        step: Option<RotationStep>,

        #[command(flatten)]
        validity: Validity,
    },
}

/// Nodes that get certificates.
#[derive(Debug, Args)]
struct NewNodes {
    /// Node id, at least 1; repeat for several nodes
    #[arg(long = "node", value_name = "ID", required = true)]
    nodes: Vec<u64>,

    /// Host name or IP address at which clients reach the nodes, besides localhost, 127.0.0.1 and ::1
    #[arg(long = "host", value_name = "NAME|IP")]
    hosts: Vec<String>,

    #[command(flatten)]
    validity: Validity,
}

/// CAs from a secret, in place of those in the directory.
#[derive(Debug, Args)]
struct FromSecret {
    /// Issue from the secret of the cluster with this name: that in --secret-file, or else CONVEYOR_RAFT_SECRET
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,

    /// File with the cluster's secret
    #[arg(long, value_name = "FILE", requires = "cluster")]
    secret_file: Option<PathBuf>,
}

/// Validity of new certificates.
#[derive(Debug, Args)]
struct Validity {
    /// Validity of the certificates in days, at most 3650
    #[arg(long, default_value_t = LEAF_DAYS, value_parser = Unit::Days.any::<u32>())]
    days: u32,
}

impl NewNodes {
    fn hosts(&self) -> Vec<String> {
        edge_hosts(self.hosts.iter().map(String::as_str))
    }
}

impl FromSecret {
    fn ca(&self, days: u32) -> Result<Option<ClusterCa>, Failure> {
        let Some(cluster) = &self.cluster else {
            return Ok(None);
        };
        let secret = match (&self.secret_file, std::env::var(SECRET_VARIABLE)) {
            (Some(path), _) => Secret::load(path)?,
            (None, Ok(text)) => text.parse::<Secret>().context(SECRET_VARIABLE)?,
            (None, Err(_)) => {
                return Err(Failure::new("--cluster needs --secret-file or CONVEYOR_RAFT_SECRET"));
            }
        };
        Ok(Some(ClusterCa::from_secret(&secret, cluster)?.days(days)?))
    }
}

pub(crate) fn run(args: CertsArgs) -> Result<(), Failure> {
    let dir = args.dir;
    let json = args.format.json();
    let (report, next) = match args.command {
        CertsCommand::Secret { out } => return secret(out.as_deref(), json),
        CertsCommand::Init { cluster, new } => {
            let options = InitOptions { label: cluster, hosts: new.hosts(), nodes: new.nodes, days: new.validity.days };
            let next = format!("{COPY}\nKeep peer-ca.key and client-ca.key off the nodes.");
            (certs::init(&dir, &options)?, next)
        }
        CertsCommand::Add { new, secret } => {
            let days = new.validity.days;
            let report = match secret.ca(days)? {
                Some(ca) => ca.export_nodes(&dir, &new.nodes, &new.hosts())?,
                None => certs::add_nodes(&dir, &new.nodes, &new.hosts(), days)?,
            };
            (report, COPY.to_owned())
        }
        CertsCommand::Client { name, role, secret, validity } => {
            let role = role
                .parse()
                .map_err(|_| Failure::new(format!("{role:?} is not a role; use reader, writer or operator")))?;
            let next = "Give the client both files, and client-ca.pem and client-ca.crl.";
            let report = match secret.ca(validity.days)? {
                Some(ca) => ca.export_client(&dir, role, &name)?,
                None => certs::add_client(&dir, role, &name, validity.days)?,
            };
            (report, next.to_owned())
        }
        CertsCommand::Renew { nodes, clients, validity } => {
            let next = "Copy the files to their places; a running node loads them by itself.";
            let report = certs::renew(&dir, &nodes, &clients, validity.days)?;
            (report, next.to_owned())
        }
        CertsCommand::Show => return show(&dir, json),
        CertsCommand::Revoke { node, client, serial } => {
            let whom = match (node, client) {
                (Some(node), _) => Revoke::Node(node),
                (_, Some(client)) => Revoke::Client(client),
                _ => Revoke::Serial(serial.unwrap_or_default()),
            };
            return revoke(&dir, &whom, json);
        }
        CertsCommand::Rotate { step, validity } => return rotate(&dir, step, validity.days, json),
    };

    print_report(&report, &next, json);
    Ok(())
}

fn secret(out: Option<&Path>, json: bool) -> Result<(), Failure> {
    let secret = Secret::generate()?;
    if let Some(path) = out {
        secret.save(path)?;
    }
    match (out.map(Path::display), json) {
        (Some(path), true) => say!("{}", output::document(json!({ "files": [path.to_string()] }))),
        (Some(path), false) => say!("Give {path} to every node, and to no client."),
        (None, true) => say!("{}", output::document(json!({ "secret": secret.expose() }))),
        (None, false) => say!("{}", secret.expose()),
    }
    Ok(())
}

fn print_report(report: &CertsReport, next: &str, json: bool) {
    let cluster = report.cluster.to_string();
    let files = names(&report.files);
    if json {
        say!("{}", output::document(json!({ "cluster_id": cluster, "files": files })));
        return;
    }
    say!("cluster {cluster}");
    for file in files {
        say!("  {file}");
    }
    say!("{next}");
}

fn names(files: &[PathBuf]) -> Vec<String> {
    files.iter().map(|file| file.display().to_string()).collect()
}

// ---- show ----

fn show(dir: &Path, json: bool) -> Result<(), Failure> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.map_or(0, |since| i64::try_from(since.as_secs()).unwrap_or(i64::MAX));
    let all = certs::show(dir)?;

    if json {
        for info in &all {
            say!("{}", output::json(&value(info, now))?);
        }
        return Ok(());
    }

    for info in &all {
        let days = (info.not_after - now).div_euclid(DAY);
        let key = info.key_mode.map(|mode| format!(", key {mode:04o}"));
        say!("{}: {}", info.file.display(), state(info, now));
        say!("  {}, by {}", info.who, info.issuer);
        say!("  until {} ({days} days){}", time(info.not_after), key.unwrap_or_default());
        say!("  serial {}", info.serial);
        say!("  sha256 {}", info.fingerprint);
    }
    Ok(())
}

fn value(info: &CertificateInfo, now: i64) -> serde_json::Value {
    json!({
        "file": info.file.display().to_string(),
        "state": state(info, now),
        "who": info.who,
        "issuer": info.issuer,
        "ca": info.ca,
        "is_ca": info.is_ca,
        "not_before": time(info.not_before),
        "not_after": time(info.not_after),
        "days_left": (info.not_after - now).div_euclid(DAY),
        "serial": info.serial,
        "sha256": info.fingerprint,
        "key_mode": info.key_mode.map(|mode| format!("{mode:04o}")),
    })
}

/// The most severe problem of a certificate.
fn state(info: &CertificateInfo, now: i64) -> &'static str {
    if info.revoked {
        "revoked"
    } else if !info.trusted {
        "its CA is not in the bundle"
    } else if info.not_after < now {
        "expired"
    } else if info.not_before > now {
        "not yet valid"
    } else if info.key_mode.is_some_and(|mode| mode & 0o077 != 0) {
        "others can read its key: chmod 600 it"
    } else {
        "good"
    }
}

fn time(unix: i64) -> String {
    jiff::Timestamp::from_second(unix).map_or_else(|_| unix.to_string(), |time| time.to_string())
}

// ---- revoke and rotate ----

fn revoke(dir: &Path, whom: &Revoke, json: bool) -> Result<(), Failure> {
    let report = certs::revoke(dir, whom)?;
    let files = names(&report.files);

    if json {
        let serials: Vec<_> = report.serials.iter().map(|(serial, _)| serial).collect();
        say!("{}", output::document(json!({ "serials": serials, "files": files })));
        return Ok(());
    }

    for (serial, who) in &report.serials {
        let who = who.as_deref().unwrap_or("which is not in this directory");
        say!("revoked: {serial}, {who}");
    }
    if files.is_empty() {
        say!("The certificates were revoked already; no file was changed.")
    } else {
        say!("Copy {} to every node, which loads them by itself.", files.join(", "));
        if !matches!(whom, Revoke::Client(_)) {
            say!("Clients refuse a revoked node once they have the new client-ca.crl too.");
        }
    }
    Ok(())
}

fn rotate(dir: &Path, step: Option<RotationStep>, days: u32, json: bool) -> Result<(), Failure> {
    let files = match step {
        Some(step) => certs::rotate(dir, step, days)?,
        None => Vec::new(),
    };
    let files = names(&files);
    let rotation = certs::rotation(dir)?;
    let (state, next) = describe(&rotation, step);

    if json {
        let value = json!({ "state": state, "files": files, "next": next });
        say!("{}", output::document(value));
        return Ok(());
    }

    for file in &files {
        say!("  {file}");
    }
    say!("state: {state}");
    say!("next: {next}");
    Ok(())
}

/// The name of the state, and the next step.
fn describe(rotation: &Rotation, step: Option<RotationStep>) -> (&'static str, String) {
    let (state, next) = match rotation {
        Rotation::Rest if step == Some(RotationStep::Retire) => (
            "rest",
            "copy peer-ca.pem, peer-ca.crl, client-ca.pem and client-ca.crl to every node and \
             client to complete the rotation",
        ),
        Rotation::Rest => ("rest", "nothing; `certs rotate trust` starts a rotation to new CAs"),
        Rotation::Trusting => ("trusting", "`certs rotate trust` again: it was interrupted"),
        Rotation::Trusted => (
            "trusted",
            "copy peer-ca.pem, peer-ca.crl, client-ca.pem and client-ca.crl to every node and client, check \
             that each node logs the reload, then `certs rotate issue`",
        ),
        Rotation::Issuing(lagging) => {
            let left = names(lagging).join(", ");
            let next = format!("`certs rotate issue` again; still issued by the old CA: {left}");
            return ("issuing", next);
        }
        Rotation::Issued => (
            "issued",
            "copy node-N/ to node N and clients/ to the clients, check that each node logs the reload, restart \
             the clients, then `certs rotate retire`",
        ),
        Rotation::Retiring => ("retiring", "`certs rotate retire` again: it was interrupted"),
    };
    (state, next.to_owned())
}
