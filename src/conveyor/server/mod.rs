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
            serve: |edge, node, listener| edge.serve(node.into_typed(), listener),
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
    let Handlers { checks, stamps, throttles, watch_checks, answers_by_caller, .. } = handlers;
    if *answers_by_caller || checks.len() + stamps.len() + throttles.len() + watch_checks.len() > 0 {
        return Err(Failure::new(
            "`authorize`, `authorize_watches`, `stamp`, `throttle` and queries that know their caller do not work with \
             Conveyor's router: use roles",
        ));
    }
    if config.node.large_commands {
        return Err(Failure::new(format!("[node] {}", ConfigError::no_large_commands())));
    }
    Ok(())
}
