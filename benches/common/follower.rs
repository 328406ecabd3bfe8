//! The same load at the leader and through a follower, in turns on one cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::state_machine::{ApplyContext, CommandError, Frozen, RestoreError};
use conveyor_raft::{ProposeOptions, RaftNode, RouterStateMachine, StateMachine};
use tokio::task::JoinSet;

use crate::common::BenchCluster;
use crate::common::load::{Commands, FIRST_OFFSET, source};
use crate::common::medium::media;
use crate::common::ratios::quartiles;

const FORWARD: ProposeOptions = ProposeOptions {
    deadline: None,
    forward: true,
};

/// Counts commands. It has no response codec.
#[derive(Clone, Copy, Default)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = ();
    type Response = u64;
    type View = u64;

    fn encode((): &(), out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend([0; 128]);
        Ok(())
    }

    fn decode(_: &[u8]) -> Result<(), CommandError> {
        Ok(())
    }

    fn apply(&mut self, _: &ApplyContext, (): ()) -> u64 {
        self.0 += 1;
        self.0
    }

    fn view(&self) -> Arc<u64> {
        Arc::new(self.0)
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(*self)
    }

    fn restore(&mut self, from: &mut dyn std::io::Read) -> Result<(), RestoreError> {
        let mut count = [0; 8];
        from.read_exact(&mut count)?;
        self.0 = u64::from_le_bytes(count);
        Ok(())
    }

    fn digest(&self) -> u128 {
        self.0.into()
    }
}

impl Frozen for Counter {
    fn write(self: Box<Self>, out: &mut dyn std::io::Write) -> std::io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }
}

/// Makes a command from its task's source id and a number that rises.
type Make<S> = fn(&str, u64) -> <S as StateMachine>::Command;

/// Commands a second of one task for each source, which waits for each response. A refusal ends the bench.
async fn rate<S: StateMachine>(
    node: &RaftNode<S>,
    make: Make<S>,
    sources: &[String],
    span: Duration,
) -> f64 {
    static TURNS: AtomicU64 = AtomicU64::new(0);
    let first = FIRST_OFFSET + (TURNS.fetch_add(1, Ordering::Relaxed) << 24);
    let begun = Instant::now();
    let tasks = sources.iter().map(|source| {
        let (node, source) = (node.clone(), source.clone());
        async move {
            let mut count = 0;
            while begun.elapsed() < span {
                let proposed = node.propose_with(make(&source, first + count), FORWARD);
                proposed.await.expect("no command is refused");
                count += 1;
            }
            count
        }
    });
    let counts = tasks.collect::<JoinSet<_>>().join_all().await;
    counts.into_iter().sum::<u64>() as f64 / begun.elapsed().as_secs_f64()
}

async fn compare<S: StateMachine>(
    name: &str,
    (machine, make): (fn() -> S, Make<S>),
    clients: &[usize],
    (rounds, span): (usize, Duration),
) {
    let [ram, _] = media();
    let cluster = BenchCluster::start_with(&ram.folder(), 3, machine).await;
    let leader = cluster.leader().await;
    let follower = cluster.nodes.iter().find(|node| node.id() != leader.id());
    let nodes = [&leader, follower.expect("of three")];
    nodes[1].wait_for_leader().await.expect("it follows");
    for &clients in clients {
        // Finding an id of the right length costs more than committing a command.
        let sources: Vec<_> = (0..clients).map(source).collect();
        let mut rates = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            for nth in [round % 2, 1 - round % 2] {
                rates[nth].push(rate(nodes[nth], make, &sources, span).await);
            }
        }
        let pairs = rates[1].iter().zip(&rates[0]);
        let [low, ratio, high] = quartiles(pairs.map(|(one, other)| one / other).collect());
        let [direct, forwarded] = rates.map(|rates| quartiles(rates)[1]);
        println!(
            "{name}, {clients:>4} clients: at the leader {direct:>7.0}/s, through a follower {forwarded:>7.0}/s x{ratio:.2} ({low:.2} to {high:.2})"
        );
    }
    let last = leader.applied_index();
    cluster.verify_with_and_stop(last, |_| ()).await;
}

/// Prints both rates and their ratio, for a state machine with a response codec and for one without.
pub(crate) async fn print_ratios(clients: &[usize], rounds: usize, span: Duration) {
    let offset: Make<RouterStateMachine> = |source, offset| Commands::Usual.command(source, offset);
    let turns = (rounds, span);
    compare("router", (RouterStateMachine::new, offset), clients, turns).await;
    let count: Make<Counter> = |_, _| ();
    compare("counter", (Counter::default, count), clients, turns).await;
}
