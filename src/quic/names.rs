//! The names of a peer: their look-ups, and the addresses that stand in while DNS fails or is slow.
//!
//! The certificate proves who answers, so an address that is out of date does no harm.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::pin::pin;
use std::sync::{Arc, Mutex};

use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::limits::HELLO_TIMEOUT;
use super::refusals::Reason;
use crate::concurrency::lock;

type Found = Result<Vec<SocketAddr>, Reason>;

/// The names under which one peer is dialled.
#[derive(Debug, Default)]
pub(super) struct Names(Mutex<HashMap<String, Arc<Name>>>);

impl Names {
    pub(super) fn get(&self, text: &str) -> Arc<Name> {
        let new = || Arc::new(Name { text: text.to_owned(), state: Mutex::default() });
        Arc::clone(lock(&self.0).entry(text.to_owned()).or_insert_with(new))
    }

    /// Forgets all other names.
    pub(super) fn keep(&self, names: &[String]) {
        lock(&self.0).retain(|name, _| names.contains(name));
    }
}

/// A `HOST:PORT`, and what is known about it.
#[derive(Debug)]
pub(super) struct Name {
    text: String,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Where the peer last answered.
    worked: Option<SocketAddr>,
    /// The result of the last look-up that succeeded, however late.
    found: Vec<SocketAddr>,
    /// All dialers share it, since a look-up blocks a thread and cannot be cancelled.
    running: Option<LookUp>,
    /// The last look-up failed or was slow, and the log has said so.
    is_failing: bool,
}

/// A look-up, which runs to its end even if no dialer waits for it any more.
#[derive(Clone, Debug)]
pub(super) struct LookUp {
    pub(super) begun: Instant,
    result: watch::Receiver<Option<Found>>,
}

impl LookUp {
    /// Returns the result, if there is one by `end`.
    pub(super) async fn until(&mut self, end: Instant) -> Option<Found> {
        let ended = timeout_at(end, self.result.wait_for(Option::is_some)).await;
        ended.ok()?.ok()?.clone()
    }
}

impl Name {
    pub(super) fn note_worked(&self, address: SocketAddr) {
        lock(&self.state).worked = Some(address);
    }

    /// The address that last worked, and then those that DNS last gave.
    pub(super) fn known(&self) -> Vec<SocketAddr> {
        let state = lock(&self.state);
        let others = state.found.iter().filter(|address| Some(**address) != state.worked);
        state.worked.iter().chain(others).copied().collect()
    }

    pub(super) fn unanswered(&self) -> Reason {
        Reason::Dns(self.text.clone(), "no answer in time".to_owned())
    }

    /// Joins the running look-up, or begins one, which calls `failed` if it fails or is slow.
    pub(super) fn look_up(self: &Arc<Self>, failed: impl FnOnce(&Reason) + Send + 'static) -> LookUp {
        let begin = || {
            let name = Arc::clone(self);
            let begun = Instant::now();
            let (sender, result) = watch::channel(None);
            tokio::spawn(async move { sender.send_replace(Some(name.run(failed).await)) });
            LookUp { begun, result }
        };
        lock(&self.state).running.get_or_insert_with(begin).clone()
    }

    async fn run(&self, failed: impl FnOnce(&Reason)) -> Found {
        let mut asked = pin!(async {
            let found = resolve(&self.text).await;
            found.map_err(|error| Reason::Dns(self.text.clone(), error.to_string()))
        });
        let in_time = timeout(HELLO_TIMEOUT, &mut asked).await.ok();
        let trouble = in_time.clone().map_or_else(|| Some(self.unanswered()), Result::err);
        self.log(trouble.inspect(failed));
        let found = match in_time {
            Some(found) => found,
            None => asked.await,
        };
        let mut state = lock(&self.state);
        state.running = None;
        found.inspect(|found| state.found.clone_from(found))
    }

    /// Logs when trouble begins and when it ends.
    fn log(&self, trouble: Option<Reason>) {
        let was_failing = std::mem::replace(&mut lock(&self.state).is_failing, trouble.is_some());
        match (trouble, was_failing) {
            (Some(why), false) => tracing::warn!(
                known = ?self.known(),
                "{why}; the peer is dialled at its known addresses meanwhile"
            ),
            (None, true) => tracing::info!(name = self.text, "DNS answers again"),
            _ => {}
        }
    }
}

/// The addresses of a `HOST:PORT`. Tokio's `lookup_host` would panic if no thread can be started, and so end the task
/// that has to try again.
pub(crate) async fn resolve(name: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = name.parse() {
        return Ok(vec![address]);
    }

    let thread = std::thread::Builder::new().name("raft-dns".to_owned());
    #[cfg(test)]
    if let Some((delay, address)) = { lock(&RECORDS).get(name).copied() } {
        tokio::time::sleep(delay).await;
        return Ok(vec![address.ok_or(io::ErrorKind::NotFound)?]);
    }
    #[cfg(test)]
    let thread = thread.stack_size(tests::STACK_BYTES.get());

    let name = name.to_owned();
    let (reply, answer) = oneshot::channel();
    let started = thread.spawn(move || drop(reply.send(name.to_socket_addrs())));
    started.map_err(|why| io::Error::other(format!("cannot start a thread: {why}")))?;
    Ok(answer.await.map_err(io::Error::other)??.collect())
}

/// The names that tests resolve themselves, each with the delay and the answer.
#[cfg(test)]
pub(super) static RECORDS: Mutex<std::collections::BTreeMap<&str, (std::time::Duration, Option<SocketAddr>)>> =
    Mutex::new(std::collections::BTreeMap::new());

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local! {
        /// The system refuses a thread if this is too large.
        pub(super) static STACK_BYTES: Cell<usize> = const { Cell::new(2 << 20) };
    }

    #[tokio::test]
    async fn a_look_up_that_gets_no_thread_fails_and_the_next_one_works() {
        let name = Names::default().get("localhost:1");
        let look_up = async || {
            let end = Instant::now() + 30 * HELLO_TIMEOUT;
            name.look_up(|_| ()).until(end).await.expect("it ends")
        };
        let usual = STACK_BYTES.replace(usize::MAX / 4);
        let why = look_up().await.expect_err("no thread").to_string();
        assert!(why.contains("cannot start a thread"), "{why}");
        STACK_BYTES.set(usual);
        let found = look_up().await.expect("found");
        assert!(found.iter().any(|address| address.ip().is_loopback()), "{found:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_look_up_is_shared_and_reported_and_its_late_result_is_kept() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        lock(&RECORDS).insert("slow.test:1", (5 * HELLO_TIMEOUT, Some(address)));
        let name = Names::default().get("slow.test:1");
        let (report, reports) = std::sync::mpsc::channel();
        for _ in 0..3 {
            let report = report.clone();
            let mut look_up = name.look_up(move |why| report.send(why.name()).expect("heard"));
            assert!(look_up.until(Instant::now() + HELLO_TIMEOUT).await.is_none());
        }
        tokio::time::sleep(3 * HELLO_TIMEOUT).await;
        assert_eq!(name.known(), [address]);
        assert!(reports.try_iter().eq(["DNS failure"]));
    }
}
