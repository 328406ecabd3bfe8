//! What `dev` prints once its nodes serve.

use serde::Serialize;

use super::folder::Folder;
use super::nodes::Nodes;
use crate::commands::invocation::quoted;
use crate::commands::output::say;
use crate::commands::program::Program;
use crate::server::failure::Failure;

#[derive(Serialize)]
pub(super) struct Report {
    dir: String,
    client_config: String,
    leader: u64,
    nodes: Vec<NodeReport>,
    commands: Commands,
    /// The variables of the host's sections, which a node also needs in another shell. Their values may be secret.
    variables: Vec<String>,
}

#[derive(Serialize)]
struct NodeReport {
    id: u64,
    endpoint: String,
    metrics: Option<String>,
    pid: u32,
    log: String,
}

/// Commands for a shell.
#[derive(Serialize)]
struct Commands {
    write: Option<String>,
    read: Option<String>,
    status: String,
    certificate: Option<String>,
    kill: Option<String>,
    restart: String,
}

impl Report {
    pub(super) fn new(
        folder: &Folder,
        nodes: &Nodes,
        leader: u64,
        program: &Program,
        variables: &[String],
    ) -> Result<Self, Failure> {
        let nodes = Vec::from_iter(nodes.iter().map(|node| NodeReport {
            id: node.id,
            endpoint: node.endpoint.clone(),
            metrics: node.metrics.clone(),
            pid: node.pid(),
            log: node.log.display().to_string(),
        }));

        let shell = program.invocation.for_shell();
        // Variables override the content of `client.toml`, but not these flags.
        let endpoints = Vec::from_iter(nodes.iter().map(|node| node.endpoint.as_str())).join(",");
        let mut cluster = format!("--endpoint {}", quoted(endpoints));
        let mut certificate = None;
        if nodes.iter().any(|node| node.endpoint.starts_with("https:")) {
            let [name, secret, certs] = [quoted(folder.cluster()?), quoted(folder.secret()), quoted(folder.certs())];
            cluster += &format!(" --certs {certs}");
            certificate = Some(format!(
                "{shell} certs client NAME --role writer --cluster {name} --secret-file {secret} --dir {certs}"
            ));
        }

        let commands = Commands {
            write: program.has_propose().then(|| format!("{shell} propose {cluster} 'COMMAND'")),
            read: match program.own_read {
                Some(read) => Some(format!("{shell} {read} {cluster}")),
                None => program.has_query.then(|| format!("{shell} query {cluster} 'QUERY'")),
            },
            status: format!("{shell} status --all {cluster}"),
            certificate,
            kill: nodes.iter().find(|node| node.id == leader).map(|node| format!("kill -9 {}", node.pid)),
            restart: format!("{shell} dev --dir {} --node {leader}", quoted(folder.short_path())),
        };

        let dir = folder.path().display().to_string();
        let client_config = folder.client_settings().display().to_string();
        Ok(Self { dir, client_config, leader, nodes, commands, variables: variables.to_vec() })
    }

    pub(super) fn restart_heading(&self) -> String {
        if self.variables.is_empty() {
            return "Start it again".to_owned();
        }
        format!("Start it again, with the same {}", self.variables.join(", "))
    }

    pub(super) fn print(&self, is_temporary: bool) {
        let Self { dir, client_config, leader, nodes, commands, .. } = self;
        for node in nodes {
            say!("node {} serves at {}{}", node.id, node.endpoint, if node.id == *leader { " and leads" } else { "" });
            if let Some(metrics) = &node.metrics {
                say!("  metrics at {metrics}");
            }
        }
        say!("The settings, data and logs are in {dir}{}.", if is_temporary { " until the end" } else { "" });
        say!("The settings of a client are in {client_config}.");

        let is_query = commands.read.as_ref().is_some_and(|read| read.ends_with("'QUERY'"));
        for (heading, command) in [
            ("Write, with JSON in place of COMMAND", commands.write.as_ref()),
            (if is_query { "Read, with JSON in place of QUERY" } else { "Read" }, commands.read.as_ref()),
            ("See the status", Some(&commands.status)),
            ("Issue a client's certificate, as reader, writer or operator", commands.certificate.as_ref()),
            ("Kill the leader", commands.kill.as_ref()),
            (self.restart_heading().as_str(), Some(&commands.restart)),
        ] {
            if let Some(command) = command {
                say!("\n{heading}:\n  {command}");
            }
        }
        say!("\nThe cluster runs until Ctrl-C, so paste these commands into another terminal.");
    }
}
