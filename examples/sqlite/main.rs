//! A replicated SQL database. `examples/sqlite/README.md` shows how to run it.
mod store;

use std::process::ExitCode;

use conveyor_raft::client::{ClientOptions, TypedClient};
use conveyor_raft::{OnDisk, ReadConsistency, grpc::Status, server::ServerBuilder};
use store::{Result, Sqlite, outcome, query};

fn server() -> ServerBuilder<OnDisk<Sqlite>> {
    // A cluster that an earlier program has founded can go back to it until an operator finalises the upgrade.
    let server = ServerBuilder::on_disk(Sqlite::open).node_options(|node| node.hold_upgrades(true));
    server.queries(|view, sql| {
        let rows = query(view, &String::from_utf8_lossy(sql)).map(String::into_bytes);
        rows.map_err(|error| Status::invalid_argument(error.to_string()))
    })
}

/// `cluster` is the path of a `client.toml`, or an endpoint without TLS.
fn client(cluster: &str) -> Result<TypedClient<OnDisk<Sqlite>>> {
    let is_endpoint = cluster.starts_with("unix:") || cluster.contains("://");
    let options =
        if is_endpoint { ClientOptions::new([cluster.to_owned()], None) } else { ClientOptions::load(cluster)? };
    Ok(TypedClient::new(options)?)
}

#[tokio::main]
async fn main() -> Result<ExitCode> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["write", cluster, sql] => {
            let client = client(cluster)?;
            let sql = sql.into();
            let response = client.propose(&sql).await?;
            outcome(&sql, response)?;
        }
        ["read", cluster, sql] => {
            let client = client(cluster)?;
            let rows = client.untyped().query(sql, ReadConsistency::default()).await?;
            print!("{}", String::from_utf8(rows.answer)?);
        }
        _ => return Ok(server().all_commands(env!("CARGO_PKG_VERSION")).run()),
    }
    Ok(ExitCode::SUCCESS)
}
