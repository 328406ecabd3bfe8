//! A server of Conveyor's router. This is a part of the module `server`.

use super::builder::ServerBuilder;
use super::config::Config;
use super::failure::Failure;
use super::host::Application;
use crate::config::ConfigError;
use crate::grpc::services::handlers::Handlers;
use crate::router::{RouterState, RouterStateMachine};

impl ServerBuilder<RouterStateMachine> {
    /// A server of Conveyor's router, with all of its control plane. It needs the feature `conveyor`.
    ///
    /// ```no_run
    /// fn main() -> std::process::ExitCode {
    ///     conveyor_raft::server::ServerBuilder::router().run()
    /// }
    /// ```
    pub fn router() -> Self {
        let mut builder = Self::new(RouterStateMachine::new);
        builder.host.application = Some(Application {
            name: "Conveyor's router",
            check,
            serve: |edge, node, listener, handlers| edge.serve_router(node.into_typed(), listener, handlers),
            counted: &["services", "sidecars", "pipelines", "groups"],
            measure: |view| {
                let state = view.typed::<RouterState>();
                (Vec::from_iter(state.summary().counts), state.approximate_bytes() as f64)
            },
            #[cfg(feature = "commands")]
            all_commands: super::host::Host::run_as_router,
        });
        builder
    }
}

fn check(config: &Config, handlers: &Handlers) -> Result<(), Failure> {
    // The router's reads and watches ask no rule, and Conveyor's programs repeat no call that is put off.
    if handlers.answers_by_caller || !handlers.watch_checks.is_empty() || !handlers.throttles.is_empty() {
        return Err(Failure::new(
            "`authorize_watches`, `throttle` and queries that know their caller do not work with Conveyor's router: \
             use roles",
        ));
    }
    if config.node.large_commands {
        return Err(Failure::new(format!("[node] {}", ConfigError::no_large_commands())));
    }
    Ok(())
}
