//! Three processes under load on a company's certificates: while those are renewed, and while the cluster moves to them
//! and back. `CONVEYOR_ROLL_FROM` names the release that the move begins with; by default it is today's program.

mod openssl;

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conveyor_raft::RouterCommand;
use conveyor_raft::client::{Client, ClientOptions};
use conveyor_raft::grpc::{EdgeFiles, EdgeIdentity, ExpectedServer};
use conveyor_raft::quic::KeyAccess;
use conveyor_raft::quic::company::{CaBundle, CompanyCertificate, CompanyError};
use tokio::task::{JoinSet, block_in_place};

use crate::common;
use crate::common::processes::{BINARY, Running, Site, TIMEOUT, stderr, stdout};
use crate::common::wait::retry;
use openssl::{Company, EC_PKCS8, EC_SEC1, RSA_PKCS1};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const CLIENT: &str = "spiffe://example.org/ns/prod/sa/billing";
const SHARED: &str = "spiffe://example.org/ns/prod/sa/shop";
const AS_CLIENT: &str = "--company-ca client/ca.crt --company-cert client/tls.crt --company-key client/tls.key \
                         --group-readable-keys";

/// The steps of a move.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Step {
    Own,
    TrustsBoth,
    Switched,
    Company,
}

struct Cluster {
    site: Site,
    company: Company,
    /// The name of peers.
    name: &'static str,
    /// Keys of `[peers]` beside the company's.
    more: String,
    has_secret: bool,
}

impl Cluster {
    fn new(name: &'static str, new_key: &'static str) -> Self {
        let site = Site::new(3);
        Self {
            company: Company::new(site.path("company"), new_key),
            more: "cluster = 'test'".to_owned(),
            has_secret: false,
            site,
            name,
        }
    }

    fn issue_all(&self, life: Duration) {
        for node in 1..=3 {
            let name = self.name.replace("{id}", &node.to_string());
            let names = match name.replace("{ordinal}", &(node - 1).to_string()) {
                // As SPIRE's, it names no host.
                name if name == SHARED => format!("URI:{name}"),
                name => format!("DNS:{name},IP:127.0.0.1"),
            };
            self.company.issue(&self.site.path(&format!("tls-{node}")), &names, life);
        }
        self.company.issue(&self.site.path("client"), &format!("URI:{CLIENT}"), life);
    }

    fn configure(&self, node: u64, step: Step) {
        let site = &self.site;
        site.write_config(node, "certs");
        let text = fs::read_to_string(site.config(node)).expect("settings");
        let keeps_files = step < Step::Company && !self.has_secret;
        let lines = text.lines().filter(|line| keeps_files || !line.contains("\"certs/"));
        fs::write(site.config(node), lines.collect::<Vec<_>>().join("\n") + "\n").expect("written");
        let add = |section: &str, keys: &str| site.reset(node, section, &format!("{section}\n{keys}"));
        if self.has_secret && step < Step::Company {
            add("[peers]", "secret_file = 'secret'");
        }
        if self.has_secret || step > Step::Own {
            add("[peers]", &self.more);
        }
        if step >= Step::TrustsBoth {
            let ca = format!("company_ca = 'tls-{node}/ca.crt'");
            add("[node]", "group_readable_keys = true");
            add("[peers]", &format!("{ca}\ncertificate_name = '{}'", self.name));
            add("[edge]", &format!("{ca}\ncompany_roles = {{ '{CLIENT}' = 'operator' }}"));
        }
        if step >= Step::Switched {
            let own = format!("company_cert = 'tls-{node}/tls.crt'\ncompany_key = 'tls-{node}/tls.key'");
            add("[peers]", &own);
            add("[edge]", &own);
        }
    }

    fn run(&self, args: &str) -> Output {
        let mut command = Command::new(BINARY);
        command.args(args.split_whitespace()).current_dir(&self.site.dir);
        command.output().expect("the program runs")
    }

    /// Repeats a command until it succeeds at a node.
    fn ask(&self, node: u64, args: &str) -> String {
        let args = format!("{args} -e {}", self.site.endpoint(node));
        retry(2 * TIMEOUT, || match self.run(&args) {
            output if output.status.success() => Ok(stdout(&output)),
            output => Err(format!("{args}: {}{}", stderr(&output), self.site.log(node))),
        })
    }

    /// A client that takes its step from `step`, for each new connection.
    fn client(&self, step: Arc<Mutex<Step>>) -> Client {
        let expected = match self.name {
            SHARED => ExpectedServer::Name(SHARED.parse().expect("a name")),
            _ => ExpectedServer::DialledHost,
        };
        let dir = self.site.dir.path().to_owned();
        let load = move || identity(&dir, *step.lock().expect("a step"), expected.clone());
        let identity = EdgeIdentity::reloading(load).expect("certificates");
        let endpoints = (1..=3).map(|node| self.site.endpoint(node));
        let mut options = ClientOptions::new(endpoints, Some(identity));
        options.deadline = TIMEOUT;
        Client::new(options).expect("a client")
    }

    /// Checks that certificates of the company's CA give nothing to strangers.
    fn assert_strangers_are_refused(&self, cluster: &str) {
        let args = AS_CLIENT.replace("client/", "stranger/");
        let forged = format!("URI:conveyor-raft://{cluster}/client/operator/ops");
        for name in [&forged, "DNS:*.example.org", "DNS:raft-1.example.org"] {
            self.company.issue(&self.site.path("stranger"), name, HOUR);
            let endpoint = self.site.endpoint(1);
            let output = self.run(&format!("members list {args} --verify-host -e {endpoint}"));
            let cause = format!("expected a name in company_roles, found {}", &name[4..]);
            assert!(stderr(&output).contains(&cause), "{}", stderr(&output));
            assert_eq!(output.status.code(), Some(4));
        }
        assert!(self.site.log(1).contains("expected a name in company_roles"));
    }
}

fn identity(dir: &Path, step: Step, expected: ExpectedServer) -> Result<EdgeIdentity, CompanyError> {
    let own = EdgeIdentity::load(&EdgeFiles {
        ca: dir.join("certs/client-ca.pem"),
        cert: dir.join("certs/clients/operator.pem"),
        key: dir.join("certs/clients/operator.key"),
        crl: None,
    });
    let [ca, cert, key] = ["ca.crt", "tls.crt", "tls.key"].map(|name| dir.join("client").join(name));
    let (own, cas) = (own.expect("an operator"), CaBundle::load(ca, None)?);
    let certificate = CompanyCertificate::load(cert, key, KeyAccess::Group)?;
    let identity = match step {
        Step::Own => return Ok(own),
        Step::TrustsBoth => own.with_company_trust(cas)?,
        Step::Switched => own.with_company_trust(cas)?.with_company_certificate(certificate),
        Step::Company => EdgeIdentity::from_company(certificate, cas),
    };
    Ok(identity.expecting_server(expected))
}

fn update(number: u64, expected_version: Option<u64>) -> RouterCommand {
    RouterCommand::UpdatePipeline {
        pipeline_id: "counter".into(),
        config: number.to_le_bytes().into(),
        expected_version,
    }
}

/// Runs `work` while four callers share a session, in which no call may fail. Returns the number of calls.
async fn under_load(client: &Client, work: impl FnOnce()) -> u64 {
    let session = Arc::new(client.open_session().await.expect("a session"));
    let create =
        RouterCommand::CreatePipeline { pipeline_id: "counter".into(), name: String::new(), config: Vec::new() };
    session.propose(create).await.expect("created");
    let (shared, mut callers) = (Arc::new((AtomicU64::new(0), AtomicBool::new(false))), JoinSet::new());
    for _ in 0..4 {
        let (session, shared) = (Arc::clone(&session), Arc::clone(&shared));
        callers.spawn(async move {
            let (calls, is_done) = &*shared;
            while !is_done.load(Ordering::Relaxed) {
                let command = update(calls.fetch_add(1, Ordering::Relaxed), None);
                session.propose(command).await.expect("no call fails");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
    }
    block_in_place(work);
    shared.1.store(true, Ordering::Relaxed);
    callers.join_all().await;
    // Each command was applied once if the pipeline has this version.
    let calls = shared.0.load(Ordering::Relaxed);
    let last = session.propose(update(calls, Some(1 + calls))).await;
    last.expect("the version is the expected one");
    let stale = session.propose(update(0, Some(1 + calls))).await;
    stale.expect_err("another version is rejected");
    calls
}

async fn renew_five_times(name: &'static str, new_key: &'static str, strict_expiry: bool) {
    let mut cluster = block_in_place(|| Cluster::new(name, new_key));
    cluster.more += &format!("\nstrict_expiry = {strict_expiry}");
    let begun = std::time::Instant::now();
    block_in_place(|| cluster.issue_all(MINUTE));
    let start = |node| {
        cluster.configure(node, Step::Company);
        cluster.site.start(node)
    };
    let _nodes = [1, 2, 3].map(start);
    let client = cluster.client(Arc::new(Step::Company.into()));
    let calls = under_load(&client, || {
        for round in 1..=6 {
            std::thread::sleep((round * MINUTE / 2).saturating_sub(begun.elapsed()));
            if round <= 5 {
                cluster.issue_all(MINUTE);
            }
        }
        // Only the last certificates are valid after this.
        std::thread::sleep(MINUTE / 12);
    });
    println!("{name}: {} calls", calls.await);
    let expected = match name {
        SHARED => format!("--server-name {SHARED}"),
        _ => "--verify-host".to_owned(),
    };
    for node in 1..=3 {
        block_in_place(|| cluster.ask(node, &format!("health {AS_CLIENT} {expected}")));
        let log = cluster.site.log(node);
        for line in ["reloaded peer credentials", "reloaded client edge certificates"] {
            assert!(log.matches(line).count() >= 5, "{log}");
        }
        for line in ["expires soon", "new connections fail"] {
            assert!(!log.contains(line), "{log}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_of_a_minute_are_renewed_under_load_for_each_kind_of_name() {
    if !common::needs("openssl", common::has_program("openssl")) {
        return;
    }
    // Each renewal has half a minute before the certificates expire.
    let (_guard, mut clusters) = (common::real_time_guard(), JoinSet::new());
    clusters.spawn(renew_five_times("shop-{ordinal}.shop.prod.svc", RSA_PKCS1, false));
    clusters.spawn(renew_five_times("raft-{id}.example.org", EC_SEC1, true));
    clusters.spawn(renew_five_times(SHARED, EC_PKCS8, true));
    clusters.join_all().await;
}

async fn move_there_and_back(has_secret: bool) {
    use Step::{Company, Own, Switched, TrustsBoth};
    if !common::needs("openssl", common::has_program("openssl")) {
        return;
    }
    let _guard = common::waiting_guard();
    let mut cluster = Cluster::new("raft-{id}.example.org", EC_SEC1);
    cluster.has_secret = has_secret;
    cluster.issue_all(HOUR);
    let id = if has_secret {
        fs::remove_dir_all(cluster.site.path("certs")).expect("removed");
        let client = "certs client operator --role operator --cluster test --secret-file secret";
        for args in ["certs secret --out secret", client] {
            assert!(cluster.run(args).status.success(), "{args}");
        }
        conveyor_raft::quic::company::cluster_id("test").expect("a name").to_string()
    } else {
        let about = fs::read_to_string(cluster.site.path("certs/cluster.toml")).expect("read");
        cluster.more = about.lines().next().expect("the id").to_owned();
        about.split('"').nth(1).expect("the id").to_owned()
    };
    let before = std::env::var("CONVEYOR_ROLL_FROM").unwrap_or(BINARY.to_owned());
    let start = |program: &str, node, step| {
        cluster.configure(node, step);
        cluster.site.start_program(program, node)
    };
    let mut nodes: Vec<Running> = (1..=3).map(|node| start(&before, node, Own)).collect();
    let step_of_client = Arc::new(Mutex::new(Own));
    let client = cluster.client(Arc::clone(&step_of_client));
    let as_company = format!("{AS_CLIENT} --verify-host");
    let calls = under_load(&client, || {
        for node in 1..=3 {
            cluster.ask(node, "health --certs certs");
        }
        for step in [Own, TrustsBoth, Switched, Company, Switched, TrustsBoth, Own] {
            *step_of_client.lock().expect("a step") = step;
            let reach = match step {
                Own => "--certs certs".to_owned(),
                TrustsBoth => "--certs certs --company-ca client/ca.crt --verify-host".to_owned(),
                Switched => format!("--certs certs {as_company}"),
                Company => as_company.clone(),
            };
            for node in 1..=3 {
                assert!(nodes.remove(0).terminate().success());
                nodes.push(start(BINARY, node, step));
                cluster.ask(node, &format!("health {reach}"));
                // Unless this node leads, that follows its hint.
                cluster.ask(node, &format!("transfer-leadership {node} {reach}"));
            }
            if step >= Switched {
                cluster.assert_strangers_are_refused(&id);
                let old = "status --certs certs --company-ca client/ca.crt --verify-host -e";
                let old = cluster.run(&format!("{old} {}", cluster.site.endpoint(1)));
                assert_eq!(old.status.success(), step == Switched, "{}", stderr(&old));
            }
        }
    });
    println!("{} calls", calls.await);
    let logs = [1, 2, 3].map(|node| cluster.site.log(node)).concat();
    assert!(logs.lines().any(|line| line.contains("audit:") && line.contains(CLIENT)));
    assert!(!logs.contains("certificate refused"), "{logs}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_from_certs_init_is_upgraded_and_moves_there_and_back() {
    move_there_and_back(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_a_secret_is_upgraded_and_moves_there_and_back() {
    move_there_and_back(true).await;
}

#[test]
fn the_settings_of_the_example_for_cert_manager_fit_its_certificates() {
    if !common::needs("openssl", common::has_program("openssl")) {
        return;
    }
    let manifest = include_str!("../../examples/deploy/cert-manager.yaml");
    let all: Vec<serde_json::Value> = serde_saphyr::from_multiple(manifest).expect("YAML");
    let first = |kind: &str| all.iter().find(|one| one["kind"] == kind).expect(kind);
    let names = first("Certificate")["spec"]["dnsNames"].as_array().expect("names");
    let names: Vec<_> = names.iter().map(|name| format!("DNS:{}", name.as_str().expect("text"))).collect();
    let cluster = Cluster::new(SHARED, EC_SEC1);
    cluster.company.issue(&cluster.site.path("tls"), &names.join(","), HOUR);
    // The CAs must not come from the Secret, which has only one of them at a time.
    let [of_secret, trusted] = ["tls/ca.crt", "trust/ca.crt"].map(|file| cluster.site.path(file));
    fs::create_dir(cluster.site.path("trust")).expect("a directory");
    fs::copy(&of_secret, trusted).expect("copied");
    fs::remove_file(of_secret).expect("removed");
    let settings = first("ConfigMap")["data"]["node.toml"].as_str().expect("settings");
    let settings = settings.replace("/run/", "").replace("/var/lib/conveyor-raft/", "");
    fs::write(cluster.site.config(1), settings + "[wal]\nallow_unsupported_fs = true\n").expect("written");
    // The certificate has no name for a fourth pod.
    for (pod, warns) in [("conveyor-raft-2", false), ("conveyor-raft-3", true)] {
        let mut command = Command::new(BINARY);
        command.args(["config", "check", "--config"]).arg(cluster.site.config(1));
        command.envs([
            ("POD_NAME", pod),
            ("NAMESPACE", "default"),
            ("CLUSTER_NAME", "conveyor-raft"),
            ("REPLICAS", "3"),
            ("HEADLESS_SERVICE", "conveyor-raft-peers"),
        ]);
        let output = command.output().expect("the program runs");
        let said = stderr(&output);
        assert!(output.status.success(), "{said}");
        assert_eq!(said.contains("lacks the advertised host"), warns, "{said}");
    }
}
