//! A closed loop: tasks that each have one proposal outstanding.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

/// What takes proposals.
pub(crate) trait Propose: Send + Sync + 'static {
    /// Returns once a command, or a whole batch, is committed and applied.
    fn propose(&self) -> impl Future<Output = ()> + Send;
}

/// Lets the clients propose for `lead` and `span`, and returns the latency of each proposal that was answered within
/// the span. So a side with a high latency is not charged for the start and the end of its clients.
pub(crate) async fn run<P: Propose>(side: &Arc<P>, clients: usize, [lead, span]: [Duration; 2]) -> Vec<Duration> {
    let mut tasks = JoinSet::new();
    let from = Instant::now() + lead;
    let until = from + span;
    for _ in 0..clients {
        let side = Arc::clone(side);
        tasks.spawn(async move {
            let mut times = Vec::new();
            let mut begun = Instant::now();
            while begun < until {
                side.propose().await;
                let now = Instant::now();
                if (from..until).contains(&now) {
                    times.push(now - begun);
                }
                begun = now;
            }
            times
        });
    }
    tasks.join_all().await.concat()
}
