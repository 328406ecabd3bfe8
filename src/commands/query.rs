//! `query`.

use clap::{Args, ValueEnum};
use serde_json::json;
use tonic::Code;

use crate::client::ClientError;
use crate::commands::client::{Client, ClientArgs, unanswered, unread};
use crate::commands::input;
use crate::commands::msgpack;
use crate::commands::output::{self, say};
use crate::commands::program::Extension;
use crate::node::ReadConsistency;
use crate::server::failure::Failure;

/// Ask the service a query.
///
/// The query and its answer are JSON, as serde would write their types. Bytes are written {"$bytes":"BASE64"}, and a
/// map whose keys are not strings {"$map":[[KEY,VALUE]]}; docs/guide/shell.md has all forms. With -o json, the answer
/// comes with the index of the state that it reflects.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
        {program} query --endpoint unix:1.sock '\"colour\"'\n  \
        {program} query --endpoint https://10.0.0.1:50051 --certs certs '{\"Get\":{\"key\":\"colour\"}}' -o json")]
pub(crate) struct QueryArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// The query, a JSON value
    #[arg(allow_negative_numbers = true)]
    query: String,

    /// Read consistency: everything acknowledged before (linearizable), the same confirmed by the leader's lease, if
    /// the nodes have leases enabled (lease), or what the node has applied (local)
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable, conflicts_with = "at_least")]
    consistency: Consistency,

    /// Read from any node that has applied this index
    #[arg(long, value_name = "INDEX")]
    at_least: Option<u64>,
}

/// Read consistency.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Consistency {
    Local,
    Lease,
    Linearizable,
}

pub(crate) async fn run(args: QueryArgs, extension: Option<&Extension>) -> Result<(), Failure> {
    let query = input::single_value(&args.query).map_err(|error| {
        if error.is_data() {
            return Failure::new(format!("the query is ambiguous: {error}"));
        }
        Failure::new(format!("the query is not JSON: {error}; a string needs its quotes, as in '\"colour\"'"))
    })?;
    let query = msgpack::from_json(query).map_err(Failure::new)?;
    let consistency = match (args.at_least, args.consistency) {
        (Some(index), _) => ReadConsistency::AtLeast(index),
        (_, Consistency::Local) => ReadConsistency::Local,
        (_, Consistency::Lease) => ReadConsistency::Lease,
        (_, Consistency::Linearizable) => ReadConsistency::Linearizable,
    };

    let client = Client::new(args.client)?;
    let read = client.cluster.query_from_json(query, consistency).await;
    let read = read.map_err(|error| explain(error, extension))?;
    let answer = msgpack::to_json(&read.answer).map_err(|why| {
        Failure::new(format!("the answer cannot be shown as JSON: {why}; does the service use `typed_queries`?"))
    })?;

    if client.json {
        let index = read.at.unwrap_or_default().index;
        let both = json!({ "index": index, "answer": answer });
        say!("{}", output::document(both));
    } else {
        say!("{}", output::printable_json(&answer.to_string()));
    }
    Ok(())
}

fn explain(error: ClientError, extension: Option<&Extension>) -> Failure {
    match error {
        ClientError::Refused(status) if status.code() == Code::Unimplemented => {
            let hint = extension.map(|extension| format!(", and {}", extension.query_hint)).unwrap_or_default();
            Failure::new(format!("{}; a service needs `typed_queries` for this command{hint}", unread(&status)))
        }
        error => unanswered(error),
    }
}
