//! The program's commands, flags, exit codes, JSON fields, settings and figures are there as released.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType, IsCa, KeyIdMethod,
    KeyPair,
};

use crate::common;
use crate::common::processes::{Running, Site};
use crate::figures::{get, scraped, until};
use crate::told::{self, follow, promised, run};

/// The figures by name, each with its labels and kind.
fn figures(text: &str) -> String {
    let mut kinds = BTreeMap::new();
    let mut all = BTreeSet::new();
    for line in text.lines() {
        if let Some(about) = line.strip_prefix("# TYPE ") {
            kinds.extend(about.split_once(' '));
            continue;
        }
        let Some((series, _)) = line.rsplit_once(' ').filter(|_| !line.starts_with('#')) else {
            continue;
        };
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let labels = labels.split(',').filter_map(|label| label.split_once('='));
        let labels: Vec<_> = labels.map(|(label, _)| label).collect();
        let parts = ["_bucket", "_sum", "_count"].map(|part| name.strip_suffix(part));
        let whole = parts.into_iter().flatten().find(|whole| kinds.contains_key(whole));
        let kind = kinds.get(whole.unwrap_or(name)).copied().unwrap_or_default();
        all.insert(format!("{name}{{{}}} {kind}\n", labels.join(",")));
    }
    all.into_iter().collect()
}

#[test]
fn a_cluster_answers_every_command_as_released() {
    let _guard = common::real_time_guard();
    // The fourth is to be added.
    let site = Site::growing(3, 4);
    fs::copy(promised("orders.yaml"), site.path("orders.yaml")).expect("copied");
    let port = scraped(&site, 1);
    for node in 1..=4 {
        let settings = format!(
            "[backup]\ndir = \"backups-{node}\"\n\
             [raft]\nelection_timeout_min_ms = 1500\nelection_timeout_max_ms = 2000\n"
        );
        site.add_settings(node, &settings);
    }
    let founders = (1..=3).map(|node| site.endpoint(node));
    let founders = founders.collect::<Vec<_>>().join(",");
    let fill = |arg: &str| match arg.strip_prefix('@') {
        Some("all") => founders.clone(),
        Some(node) => site.endpoint(node.parse().expect("a number")),
        None => arg.to_owned(),
    };
    let asked = |args: &[&str], endpoint: &str| {
        let who = ["--endpoint", endpoint, "--certs", "certs"];
        run(site.dir.path(), args.iter().copied().chain(who))
    };
    let start = |node| site.start_program(&told::program(), node);
    let mut nodes: Vec<Running> = (1..=3).map(start).collect();
    for node in 1..=3 {
        let is_ready = || asked(&["health"], &site.endpoint(node)).status.success();
        until("ready", || is_ready().then_some(()));
    }
    // A node of another cluster takes the first of these for its peer, so that there is a refusal to show.
    let mut stranger = Site::new(2);
    stranger.found_at(vec![stranger.ports[0].0, site.ports[0].0]);
    let _stranger = stranger.start(1);
    until("a refused connection", || {
        let status = asked(&["status", "--json"], &site.endpoint(1)).stdout;
        let shown = String::from_utf8_lossy(&status).contains("\"refusals\"");
        shown.then_some(())
    });
    let mut other = |line: &str| match line {
        "start 4" => {
            nodes.push(start(4));
            let address = format!("127.0.0.1:{}", site.ports[3].0);
            until("a member that knows of it", || {
                let shown = asked(&["members", "list"], &founders).stdout;
                let shown = String::from_utf8_lossy(&shown).contains(&address);
                shown.then(String::new)
            })
        }
        "figures" => until("figures", || get(port, "GET /metrics").map(|(_, text)| figures(&text))),
        // Node 1 appends the change before it notices that no other node answers any more.
        "without a majority" => until("an unknown outcome", || {
            let update = "members update 1 --priority 5 --timeout 2";
            let update: Vec<_> = update.split(' ').collect();
            asked(&["transfer-leadership", "--to", "1"], &founders);
            nodes[1..3].iter().for_each(Running::freeze);
            let code = asked(&update, &site.endpoint(1)).status.code();
            nodes[1..3].iter().for_each(Running::thaw);
            (code == Some(5)).then(|| "exit 5\n".to_owned())
        }),
        line => panic!("{line}"),
    };
    follow(&promised("cluster.txt"), site.dir.path(), &fill, &mut other);
}

#[test]
fn commands_without_a_cluster_answer_as_released() {
    let dir = tempfile::tempdir().expect("a directory");
    let day = "{\"RenewLease\":{\"service_id\":\"a\"}}\n";
    fs::write(dir.path().join("day.ndjson"), day).expect("written");
    follow(&promised("alone.txt"), dir.path(), &str::to_owned, &mut |line| panic!("{line}"));
}

/// Writes the files that `company.toml` names.
fn issue_as_a_company(site: &Site) -> Result<(), Box<dyn std::error::Error>> {
    let mut root = CertificateParams::default();
    root.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    root.distinguished_name.push(DnType::CommonName, "company");
    let list = CertificateRevocationListParams {
        this_update: root.not_before,
        next_update: root.not_after,
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: Vec::new(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let root = CertifiedIssuer::self_signed(root, KeyPair::generate()?)?;
    let key = KeyPair::generate()?;
    let node = CertificateParams::new(["released-0.example.org".to_owned()])?;
    for (name, text) in [
        ("company-ca.crt", root.pem()),
        ("company-ca.crl", list.signed_by(&root)?.pem()?),
        ("company.crt", node.signed_by(&key, &root)?.pem()),
        ("company.key", key.serialize_pem()),
    ] {
        fs::write(site.path(name), text)?;
        fs::set_permissions(site.path(name), PermissionsExt::from_mode(0o440))?;
    }
    Ok(())
}

/// Each key that a release knew, with a value, and the defaults of the others.
#[test]
fn settings_are_taken_as_released() {
    let site = Site::new(3);
    let secret = crate::write_store::secret().expect("a secret");
    secret.save(site.path("cluster.secret")).expect("written");
    let few = "[node]\nid = 1\ndata_dir = \"data\"\n[peers]\nlist = [{ id = 2, addr = \"127.0.0.1:50062\" }]\n\
               ca = \"certs/peer-ca.pem\"\ncrl = \"certs/peer-ca.crl\"\n\
               cert = \"certs/node-1/peer.pem\"\nkey = \"certs/node-1/peer.key\"\n\
               [edge]\nclient_ca = \"certs/client-ca.pem\"\n\
               cert = \"certs/node-1/edge.pem\"\nkey = \"certs/node-1/edge.key\"\n";
    fs::write(site.path("few.toml"), few).expect("written");
    let fill = &str::to_owned;
    fs::copy(promised("settings.toml"), site.path("every.toml")).expect("copied");
    fs::copy(promised("secret.toml"), site.path("secret.toml")).expect("copied");
    fs::copy(promised("units.toml"), site.path("units.toml")).expect("copied");
    fs::copy(promised("company.toml"), site.path("company.toml")).expect("copied");
    issue_as_a_company(&site).expect("issued");
    follow(&promised("settings.txt"), site.dir.path(), fill, &mut |line| panic!("{line}"));
}
