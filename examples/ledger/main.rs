//! Accounts that only their owner can read or charge, and an outbox of their events. `ledger dev` runs three nodes, and
//! `ledger consume CLIENT_TOML FILE` copies the events to a file. `docs/guide/callers.md` and `docs/guide/outbox.md`
//! explain both.
pub(crate) mod consumer;
pub(crate) mod state;

use std::collections::HashMap;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use conveyor_raft::InMemory;
use conveyor_raft::client::ClientOptions;
use conveyor_raft::grpc::{Caller, Role, Status};
use conveyor_raft::server::ServerBuilder;
use state::{Action, CONSUMERS, Command, Ledger, LedgerClient, OUTBOX};

/// Tells `apply` who has sent a command, whatever the client has claimed.
fn stamp(caller: &Caller, command: &mut Command) -> Result<(), String> {
    command.caller = caller.name().ok_or("connect with a client certificate")?.to_owned();
    Ok(())
}

fn authorize(caller: &Caller, command: &Command) -> Result<(), String> {
    match command.action {
        Action::Deposit { .. } if caller.role() < Role::Operator => Err("only operators deposit money".into()),
        _ => Ok(()),
    }
}

/// Lets each caller open ten accounts at once, and then one a minute. Each node counts by itself.
fn quota() -> impl Fn(&Caller, &Command) -> Result<(), Duration> {
    const COST: Duration = Duration::from_secs(60);
    // When each caller will have its whole quota again.
    let restored = Mutex::new(HashMap::<String, Instant>::new());

    move |_, command| {
        let Action::Open { .. } = command.action else { return Ok(()) };
        let now = Instant::now();
        let mut restored = restored.lock().expect("nothing panics under the lock");
        let restored = restored.entry(command.caller.clone()).or_insert(now);
        let used = restored.saturating_duration_since(now) + COST;
        if used > 10 * COST {
            return Err(used - 10 * COST);
        }
        *restored = now + used;
        Ok(())
    }
}

fn balance(caller: &Caller, ledger: &Ledger, account: String) -> Result<u64, Status> {
    let balance = caller.name().and_then(|name| ledger.balance(name, &account));
    balance.ok_or_else(|| Status::permission_denied("you have no account of this name"))
}

fn authorize_watch(caller: &Caller, prefix: &str) -> Result<(), String> {
    match caller.name() {
        Some(name) if CONSUMERS.contains(&name) && prefix.starts_with(OUTBOX) => Ok(()),
        _ => Err(format!("only {CONSUMERS:?} may watch, and only {OUTBOX}")),
    }
}

pub(crate) fn server() -> ServerBuilder<InMemory<Ledger>> {
    ServerBuilder::new(InMemory::<Ledger>::default)
        .stamp(stamp)
        .authorize(authorize)
        .throttle(quota())
        .typed_queries_with_caller(balance)
        .serve_watches()
        .authorize_watches(authorize_watch)
}

fn main() -> Result<ExitCode, consumer::Failure> {
    if let [_, command, settings, file] = &Vec::from_iter(std::env::args_os())[..]
        && command == "consume"
    {
        match tokio::runtime::Runtime::new()?.block_on(async {
            let client = LedgerClient::new(ClientOptions::load(settings)?)?;
            let ended = consumer::consume(&client, file.as_ref()).await;
            client.close().await;
            ended
        })? {}
    }
    Ok(server().all_commands(env!("CARGO_PKG_VERSION")).run())
}
