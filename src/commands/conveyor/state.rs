//! `conveyor-raft state`.

use std::io::{self, BufWriter, Write};

use clap::Args;
use tonic::Streaming;

use crate::commands::client::{Client, ClientArgs, read, unread};
use crate::commands::output::{self, say};
use crate::commands::query::Consistency;
use crate::proto::router_client::RouterClient;
use crate::proto::{self, GetStateRequest, StatePart, SummaryRequest, SummaryResponse};
use crate::server::failure::Failure;

/// A part may consist of one large record.
const MAX_PART: usize = 64 << 20;

/// Show the replicated state.
///
/// It includes every command that was acknowledged before the call, so it needs a quorum. --consistency local shows
/// what one node has applied, which may lag the leader.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
        conveyor-raft state --endpoint http://127.0.0.1:50051\n  \
        conveyor-raft state --endpoint https://10.0.0.1:50051 --certs certs --full --json")]
pub(crate) struct StateArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Print every record instead of the number of records
    #[arg(long)]
    full: bool,

    /// Read consistency: everything acknowledged before (linearizable), the same confirmed by the leader's lease, if
    /// the nodes have leases enabled (lease), or what the node has applied (local)
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable, conflicts_with = "at_least")]
    consistency: Consistency,

    /// Wait until the node has applied this index
    #[arg(long, value_name = "INDEX")]
    at_least: Option<u64>,
}

pub(crate) async fn run(args: StateArgs) -> Result<(), Failure> {
    let client = Client::new(args.client)?;
    let router = |node| RouterClient::new(node).max_decoding_message_size(MAX_PART);

    let consistency = match (args.at_least, args.consistency) {
        (Some(_), _) => proto::Consistency::AtLeastIndex,
        (_, Consistency::Local) => proto::Consistency::Local,
        (_, Consistency::Lease) => proto::Consistency::Lease,
        (_, Consistency::Linearizable) => proto::Consistency::Linearizable,
    };
    let at_least_index = args.at_least.unwrap_or_default();
    let consistency = consistency as i32;

    if args.full {
        let request = GetStateRequest { at_least_index, consistency };
        // No timeout: the duration depends on the size of the state.
        let parts = client.at_any(async |node| read(router(node).get_state(request).await)).await?;
        return print_records(&client, parts).await;
    }

    let request = SummaryRequest { at_least_index, consistency };
    let summary = client.at_any(async |node| read(router(node).summary(client.request(request)).await)).await?;
    client.print(&summary, print)
}

async fn print_records(client: &Client, mut parts: Streaming<StatePart>) -> Result<(), Failure> {
    let mut out = BufWriter::new(io::stdout());
    let mut first = true;
    while let Some(part) = parts.message().await.map_err(|status| unread(&status))? {
        if std::mem::take(&mut first) && !client.json {
            let index = part.index;
            let term = part.term;
            output::written(writeln!(out, "# state at index {index}, term {term}"));
        }
        for record in part.records.iter().flat_map(|record| &record.record) {
            if !output::written(writeln!(out, "{}", output::json(record)?)) {
                return Ok(());
            }
        }
    }

    output::written(out.flush());
    Ok(())
}

fn print(summary: &SummaryResponse) {
    say!("state at index {}, term {}", output::count(summary.index), summary.term);
    say!("  digest              {}", summary.digest);
    for (name, count) in &summary.counts {
        say!("  {name:<19} {}", output::count(*count));
    }
    say!("  rejected so far     {}", output::count(summary.rejections));
}
