//! `health`.

use clap::Args;
use serde_json::json;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::commands::client::{Client, ClientArgs, unread};
use crate::commands::output::say;
use crate::grpc::HEALTH_REASON;
use crate::server::failure::{Exit, Failure};

const LIVE: &str = "conveyor.raft.v1.Live";
const READY: &str = "conveyor.raft.v1.Router";

/// Check whether a node is ready, or live, for probes.
///
/// Ready: a leader is known, committed commands are being applied, and neither a full disk nor an expired certificate
/// stops the node from working. Live: the node answers and its replica has not failed; other nodes do not matter. The
/// exit code is 3 if the check fails, and the error gives the reason. A reader certificate is sufficient.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
        {program} health --live --endpoint https://localhost:50051 --certs certs")]
pub(crate) struct HealthArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Check liveness (should the process keep running) instead of readiness (should it receive calls)
    #[arg(long)]
    live: bool,
}

pub(crate) async fn run(args: HealthArgs) -> Result<(), Failure> {
    let client = Client::new(args.client)?;
    let (service, word) = if args.live { (LIVE, "live") } else { (READY, "ready") };
    let request = client.request(HealthCheckRequest { service: service.to_owned() });
    let answer = HealthClient::new(client.any().await?).check(request).await.map_err(|status| unread(&status))?;
    if answer.get_ref().status() == ServingStatus::Serving {
        return client.print(&json!({ word: true }), |_| say!("{word}"));
    }
    let reason = answer.metadata().get(HEALTH_REASON).and_then(|header| header.to_str().ok());
    client.print(&json!({ word: false, "reason": reason }), |_| ())?;
    let reason = reason.unwrap_or("see `status`");
    Err(Failure::new(format!("not {word}: {reason}")).with(Exit::Unavailable))
}
