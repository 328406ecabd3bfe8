//! [`Host`]: what a `ServerBuilder` has collected, without the types of its state machine.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use super::config::{Config, Origins, Section, ServeArgs, load_isolated};
use super::failure::Failure;
use super::machines::Machines;
use super::tasks::{DEFAULT_STOP_TIMEOUT, StopSignal, TaskFuture};
use crate::grpc::services::handlers::Handlers;
use crate::grpc::services::session_ids::SessionIds;
use crate::grpc::{Edge, EdgeBuilder, EdgeError, EdgeListener};
use crate::node::untyped::view::AnyView;
use crate::node::{AnyNode, NodeBuilder};

type Task = dyn Fn(AnyNode, StopSignal) -> TaskFuture + Send + Sync;
type Services = dyn Fn(EdgeBuilder, AnyNode) -> EdgeBuilder + Send + Sync;
type CommandLine = dyn FnOnce(Host, Vec<OsString>) -> ExitCode + Send + Sync;
/// The number of records in each section of a state.
type Counts = Vec<(&'static str, u64)>;

/// A program's state machine, and what it adds to the settings. The server is compiled once for all of them.
pub(crate) struct Host {
    pub(super) machines: Arc<dyn Machines>,
    pub(crate) application: Option<Application>,
    pub(super) handlers: Handlers,
    pub(crate) has_typed_queries: bool,
    /// Known before the node starts, unlike what `services` will do.
    pub(super) serves_watches: bool,
    pub(super) services: Vec<Box<Services>>,
    pub(super) tasks: Vec<Box<Task>>,
    pub(crate) task_stop_timeout: Duration,
    pub(super) node_options: Vec<Box<dyn Fn(NodeBuilder) -> NodeBuilder + Send + Sync>>,
    pub(super) file: Option<PathBuf>,
    /// The node is one of `dev` or of a test, and takes its settings from `file` alone.
    pub(super) is_isolated: bool,
    pub(super) sections: Vec<Section>,
    pub(super) label: Option<String>,
    pub(super) version: Option<String>,
    pub(super) render: Option<Box<dyn Fn() -> String + Send + Sync>>,
    /// Replaces the few commands that every host has.
    pub(crate) all_commands: Option<Box<CommandLine>>,
}

/// What a state machine adds to the server if it has gRPC services of its own in place of `Machine`.
pub(crate) struct Application {
    /// What messages call it.
    pub(super) name: &'static str,
    /// Refuses the settings and the host's rules with which it does not work.
    pub(super) check: fn(&Config, &Handlers) -> Result<(), Failure>,
    pub(super) serve: fn(EdgeBuilder, AnyNode, EdgeListener, Handlers) -> Result<Edge, EdgeError>,
    /// The sections whose records are counted when a backup is verified.
    pub(super) counted: &'static [&'static str],
    /// The records of a state and its estimated bytes, for the metrics.
    pub(super) measure: fn(&AnyView) -> (Counts, f64),
    /// Runs the command line of `all_commands`, which has this version, with the application's additions.
    #[cfg(feature = "commands")]
    pub(crate) all_commands: fn(Host, Vec<OsString>, String) -> ExitCode,
}

impl Host {
    pub(super) fn new(machines: Arc<dyn Machines>, handlers: Handlers) -> Self {
        Self {
            machines,
            application: None,
            handlers,
            has_typed_queries: false,
            serves_watches: false,
            services: Vec::new(),
            tasks: Vec::new(),
            task_stop_timeout: DEFAULT_STOP_TIMEOUT,
            node_options: Vec::new(),
            file: None,
            is_isolated: false,
            sections: Vec::new(),
            label: None,
            version: None,
            render: None,
            all_commands: None,
        }
    }

    /// The names of the variables that are set for the host's sections.
    #[cfg(feature = "commands")]
    pub(crate) fn section_variables(&self) -> Vec<String> {
        let variables = super::config::section_variables(&self.sections);
        variables.map(|(name, _)| name.to_string_lossy().into_owned()).collect()
    }

    /// Makes `file` the only source of the node's settings, for a node that must stay apart from the deployment which
    /// the host's own file and the variables describe. Variables of the host's sections still apply.
    #[cfg_attr(not(any(feature = "commands", feature = "testing")), allow(dead_code))]
    pub(crate) fn isolate(&mut self, file: PathBuf) {
        self.file = Some(file);
        self.is_isolated = true;
    }

    pub(super) fn load(&self, args: ServeArgs) -> Result<(Config, Origins), Failure> {
        let (config, origins) = match self.file.as_deref() {
            Some(file) if self.is_isolated => load_isolated(file, &self.sections)?,
            file => args.load(file, &self.sections)?,
        };

        match &self.application {
            Some(application) => (application.check)(&config, &self.handlers)?,
            None if config.backup.plaintext_listen.is_some() => {
                return Err(Failure::new(
                    "[backup] plaintext_listen is for Conveyor's router only: use [edge] operator_socket",
                ));
            }
            None => {}
        }
        if self.serves_watches {
            self.handlers.may_serve_watches()?;
        }

        Ok((config, origins))
    }

    /// Starts the edge, with the host's services.
    pub(super) fn serve(
        &self,
        edge: EdgeBuilder,
        node: &AnyNode,
        listener: EdgeListener,
        config: &Config,
        session_ids: Option<SessionIds>,
    ) -> Result<Edge, EdgeError> {
        let edge = self.services.iter().fold(edge, |edge, add| add(edge, node.clone()));
        let mut handlers = self.handlers.clone();
        handlers.session_ids = session_ids.map(Arc::new);
        if let Some(application) = &self.application {
            return (application.serve)(edge, node.clone(), listener, handlers);
        }

        let machines = Arc::clone(&self.machines);
        let parent = config.backup.dir.clone().unwrap_or_else(std::env::temp_dir);
        let empty = Arc::new(move || machines.temporary(&parent, None));
        edge.serve_untyped(node.clone(), listener, empty, handlers)
    }
}
