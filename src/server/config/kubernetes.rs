//! `[peers] from = "kubernetes"`: derives unset keys from the variables of a stateful set's pod.
//!
//! Uses no Kubernetes API: the DNS names of the members follow from the variables, and are resolved at each dial.

use std::collections::BTreeMap;
use std::path::Path;

use toml::{Table, Value};

use super::aliases::GRPC_PORT;
use super::operator::{self, CONFIG_MAP, OPERATOR};
use super::origins::FROM_KUBERNETES;
use super::settings::Settings;
use crate::os::addresses::has_only_ipv6;
use crate::pki::identity::is_name;

/// The value of `[peers] from`.
const KUBERNETES: &str = "kubernetes";
const VARIABLES: [&str; 5] = ["POD_NAME", "NAMESPACE", "CLUSTER_NAME", "REPLICAS", "HEADLESS_SERVICE"];
/// Largest number of founding members.
const MAX_REPLICAS: u64 = 99;
/// Paths and addresses of the example manifest.
const DEFAULTS: [(&str, &str, &str); 2] = [
    ("node", "data_dir", "/var/lib/conveyor-raft/data"),
    // A pod has its own network namespace, and probes have no certificates.
    ("metrics", "listen", "0.0.0.0:9090"),
];
/// The settings that name a pod's certificate files.
const CERTIFICATES: [(&str, &str, &str); 8] = [
    ("peers", "ca", "/run/certs/peer-ca.pem"),
    ("peers", "crl", "/run/certs/peer-ca.crl"),
    ("peers", "cert", "/run/certs/peer.pem"),
    ("peers", "key", "/run/certs/peer.key"),
    ("edge", "client_ca", "/run/certs/client-ca.pem"),
    ("edge", "crl", "/run/certs/client-ca.crl"),
    ("edge", "cert", "/run/certs/edge.pem"),
    ("edge", "key", "/run/certs/edge.key"),
];

/// Whether this module reads the variable.
pub(super) fn is_pod_variable(name: &str) -> bool {
    VARIABLES.contains(&name)
}

/// The default of `[peers] from` where all variables are present.
fn detect(settings: &Settings, has_file: bool) -> Option<&'static str> {
    // A pod with its own settings or certificates must not turn to plain text and another directory by itself.
    let is_set_up = has_file
        || settings.get("peers", "cert").is_some()
        || settings.has_company("peers")
        || Path::new("/run/certs").exists();
    if !is_set_up && Path::new(CONFIG_MAP).exists() {
        return Some(OPERATOR);
    }
    let is_set = |section| settings.table.contains_key(section);
    (!is_set("node") && !is_set("peers")).then_some(KUBERNETES)
}

/// Fills in unset keys, if `[peers] from` is set or detected.
///
/// # Errors
/// If a variable is missing or invalid.
pub(super) fn fill(settings: &mut Settings, env: &BTreeMap<String, String>, has_file: bool) -> Result<(), String> {
    if VARIABLES.iter().all(|name| env.contains_key(*name))
        && let Some(from) = detect(settings, has_file)
    {
        settings.set_default("peers", "from", from, "POD_NAME and the others")?;
    }
    let uses_secret = match settings.get("peers", "from").and_then(Value::as_str) {
        Some(KUBERNETES) => settings.has_secret(),
        Some(OPERATOR) => {
            operator::fill(settings)?;
            true
        }
        // Other values are refused when the settings are parsed.
        _ => return Ok(()),
    };

    let pod = Pod::of(env)?;
    let id = i64::try_from(pod.ordinal + 1).map_err(|error| error.to_string())?;
    settings.set_default("node", "id", id, "POD_NAME")?;

    let port = |section, default: &str| {
        let listen = settings.get(section, "listen").and_then(Value::as_str);
        let port = listen.and_then(|listen| listen.rsplit_once(':'));
        port.map_or(default, |(_, port)| port).to_owned()
    };
    let peers = port("peers", "50052");
    let clients = port("edge", "50051");
    let own = pod.name_of(pod.ordinal);
    let from = "POD_NAME, HEADLESS_SERVICE, NAMESPACE";
    settings.set_default("peers", "advertise", format!("{own}:{peers}"), from)?;
    settings.set_default("edge", "advertise", format!("{own}:{clients}"), from)?;
    members(settings, &pod, &peers)?;

    if uses_secret {
        let Pod { set, namespace, .. } = &pod;
        // The names of a service that is called like the stateful set.
        let hosts = vec![format!("{set}.{namespace}.svc"), format!("{set}.{namespace}"), set.clone()];
        settings.set_default("edge", "hosts", hosts, FROM_KUBERNETES)?;
    }
    if has_only_ipv6() {
        listen_on_ipv6(settings, &clients)?;
    }
    if uses_secret || settings.has_company("peers") {
        settings.set_default("peers", "cluster", pod.set, FROM_KUBERNETES)?;
    }

    // Beside a company's certificate, the cluster's own CAs are trusted only if the settings name them.
    let mut files = CERTIFICATES.to_vec();
    files.retain(|(section, ..)| !uses_secret && settings.get(section, "company_cert").is_none());
    for (section, key, value) in files.into_iter().chain(DEFAULTS) {
        settings.set_default(section, key, value, FROM_KUBERNETES)?;
    }
    Ok(())
}

/// Replaces the default addresses, at which a pod without IPv4 could not be reached. `clients` is the port of the edge.
fn listen_on_ipv6(settings: &mut Settings, clients: &str) -> Result<(), String> {
    let from = "the pod has only IPv6";
    let edge = format!("[::]:{clients}");
    // The variable `GRPC_PORT` means all addresses, unless the file names a host.
    let origin = settings.origins.get(&("edge".into(), "listen".into()));
    let is_on_all = settings.get("edge", "listen").and_then(Value::as_str) == Some(&format!("0.0.0.0:{clients}"));
    if is_on_all && origin.is_some_and(|origin| origin == GRPC_PORT) {
        settings.set("edge", "listen", edge.as_str(), GRPC_PORT)?;
    }
    settings.set_default("edge", "listen", edge, from)?;
    settings.set_default("peers", "listen", "[::]:50052", from)?;
    settings.set_default("metrics", "listen", "[::]:9090", from)
}

/// Sets the founding members, or lets a later pod join.
fn members(settings: &mut Settings, pod: &Pod, port: &str) -> Result<(), String> {
    if settings.is_true("peers", "single") {
        if pod.ordinal < pod.replicas {
            return Ok(());
        }
        // All pods have the same settings, and a later one must not found a cluster of its own.
        settings.set("peers", "single", false, "POD_NAME is beyond REPLICAS")?;
    } else if pod.replicas == 1 {
        return Err("REPLICAS is 1: a cluster of one also needs [peers] single = true".to_owned());
    }

    let member = |ordinal: u64| {
        let mut entry = Table::new();
        let id = i64::try_from(ordinal + 1).unwrap_or_default();
        entry.insert("id".to_owned(), id.into());
        let address = format!("{}:{port}", pod.name_of(ordinal));
        entry.insert("addr".to_owned(), address.into());
        Value::Table(entry)
    };

    // A later pod announces itself to the leader, which may be a later pod too.
    let all = pod.replicas.max(pod.ordinal.min(MAX_REPLICAS));
    let all: Vec<_> = (0..all).map(member).collect();
    let from = "CLUSTER_NAME, REPLICAS, HEADLESS_SERVICE, NAMESPACE";
    settings.set_default("peers", "list", all, from)?;
    if pod.ordinal >= pod.replicas {
        settings.set_default("peers", "join", true, "POD_NAME is beyond REPLICAS")?;
    }
    Ok(())
}

struct Pod {
    ordinal: u64,
    replicas: u64,
    set: String,
    namespace: String,
    /// `HEADLESS_SERVICE.NAMESPACE.svc`.
    domain: String,
}

impl Pod {
    fn of(env: &BTreeMap<String, String>) -> Result<Self, String> {
        let given = |name: &str| match env.get(name).map(String::as_str) {
            None | Some("") => {
                Err(format!("[peers] from = \"kubernetes\" needs the variable {name}; set it in the pods' template"))
            }
            Some(value) => Ok(value.to_owned()),
        };
        let label = |name: &str| {
            let value = given(name)?;
            if is_label(&value) {
                Ok(value)
            } else {
                Err(format!(
                    "{name} is {value:?}, and must be a DNS label: up to 63 of a-z, 0-9 and '-', not \
                     starting or ending with '-'"
                ))
            }
        };

        let pod = given("POD_NAME")?;
        let namespace = label("NAMESPACE")?;
        let set = label("CLUSTER_NAME")?;
        let replicas = given("REPLICAS")?;
        let service = label("HEADLESS_SERVICE")?;

        let ordinal = pod.strip_prefix(&set).and_then(|rest| rest.strip_prefix('-'));
        let ordinal = ordinal
            .and_then(plain_number)
            .ok_or_else(|| format!("POD_NAME is {pod:?}, and must be CLUSTER_NAME-NUMBER, here {set}-0 or the like"))?;
        let number = plain_number(&replicas).filter(|number| (1..=MAX_REPLICAS).contains(number));
        let replicas = number.ok_or_else(|| {
            format!("REPLICAS is {replicas:?}, and must be the number of founding members, 1 to {MAX_REPLICAS}")
        })?;
        Ok(Self { ordinal, replicas, set, domain: format!("{service}.{namespace}.svc"), namespace })
    }

    fn name_of(&self, ordinal: u64) -> String {
        format!("{}-{ordinal}.{}", self.set, self.domain)
    }
}

/// A number without sign and leading zeros, as Kubernetes writes it.
fn plain_number(text: &str) -> Option<u64> {
    let number: u32 = text.parse().ok()?;
    (number.to_string() == text).then_some(u64::from(number))
}

fn is_label(text: &str) -> bool {
    is_name(text) && !text.starts_with('-') && !text.ends_with('-')
}

#[cfg(test)]
mod tests;
