//! The dialling half: one task per peer and class.
//!
//! The requester dials: requests leave on streams opened here, and replies return on them.

use std::collections::hash_map::{Entry, HashMap};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{
    ClientConfig, Connecting, Connection, Endpoint, NoneTokenStore, RecvStream, SendStream, TransportConfig, VarInt,
};
use tokio::runtime::Handle;

use super::dial_failures::DialFailures;
use super::family::warn_of_other_family;
use super::forward::dialer::forward;
use super::limits::{HELLO_TIMEOUT, Mtu, STALLS, Side, discover_up_to, transport_config};
use super::link::Link;
use super::link::handshake::{Opened, in_time, read_hello, refuse, send_hello, within};
use super::link::stream::{End, Io};
use super::loopback::LoopbackWarning;
use super::metrics::record_handshake;
use super::names::{LookUp, Name};
use super::peer::Peer;
use super::refusals::{Reason, Remote};
use super::registration::Registered;
use super::state::Shared;
use super::stats::LinkState;
use crate::concurrency::lock;
use crate::core::Class;
use crate::network::{LinkClass, NetworkEvent, PeerAddress, PeerFacts};
use crate::os;
use crate::pki::identity::{IdentityError, peer_dns_name};
use crate::types::ReplicaId;
use crate::wire::{CloseCode, PROTOCOL};

/// An attempt without an answer for this long may be waiting for the timer of a lost packet.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Pause between questions whether anything answers at the old address of a peer that has moved.
const ASK_AGAIN: Duration = Duration::from_secs(5);
/// How long such a question waits for DNS.
const LONGEST_LOOK_UP: Duration = Duration::from_secs(60);

/// The quinn configuration of a dialled connection.
pub(super) fn client_config(crypto: Arc<QuicClientConfig>, transport: TransportConfig) -> ClientConfig {
    let mut config = ClientConfig::new(crypto);
    config.transport_config(Arc::new(transport)).token_store(Arc::new(NoneTokenStore));
    config
}

/// An attempt to dial a peer.
struct Attempt<'a> {
    target: &'a PeerAddress,
    /// The credentials in force when it began.
    generation: u64,
    /// When the address being dialled was first tried; none once it has answered: from then on only load
    /// makes it slow.
    unanswered: Mutex<Option<Instant>>,
    /// The address that is being dialled, and whether any has answered.
    dialled: Mutex<Option<SocketAddr>>,
    answered: AtomicBool,
}

impl Attempt<'_> {
    fn is_by_ip(&self) -> bool {
        self.target.address.parse::<SocketAddr>().is_ok()
    }

    /// Resolves when the attempt should restart: the target or this node's credentials changed, or the
    /// peer has dialled in while the attempt has no answer, so its first packet was probably lost.
    async fn outdated(&self, shared: &Shared, peer: &Peer, class: LinkClass) {
        while peer.target(class).as_ref() == Some(self.target) && shared.generation() == self.generation {
            peer.changed(class).notified().await;
            if lock(&self.unanswered).is_some_and(|since| since.elapsed() > RETRY_AFTER) {
                return;
            }
        }
    }
}

#[derive(Clone)]
pub(super) struct Dialer {
    shared: Arc<Shared>,
    endpoint: Endpoint,
    /// The transport's only runtime that can poll a socket. The dialer may run on another one.
    socket_runtime: Handle,
    peer: Arc<Peer>,
    class: LinkClass,
    /// Epoch of the next stream.
    epoch: u64,
    dial_failures: DialFailures,
}

impl Dialer {
    pub(super) fn new(
        shared: Arc<Shared>,
        endpoint: Endpoint,
        socket_runtime: Handle,
        peer: Arc<Peer>,
        class: LinkClass,
        epoch: u64,
    ) -> Self {
        Self { shared, endpoint, socket_runtime, peer, class, epoch, dial_failures: DialFailures::default() }
    }

    /// Keeps the connection while there is a target. Never returns.
    pub(super) async fn run(self) {
        let peer = Arc::clone(&self.peer);
        if self.class == LinkClass::Forward {
            let shared = Arc::clone(&self.shared);
            let round_trip = || shared.peer_transport(peer.node).rtt().unwrap_or_default();
            let abandon = async {
                loop {
                    peer.forwards.until_abandoned(&round_trip).await;
                    // Ends the connection, which would deliver the proposals if the peer came back.
                    peer.changed(LinkClass::Forward).notify_one();
                }
            };
            tokio::select! {
                () = self.dial_on() => {}
                () = abandon => {}
                () = peer.forwards.watch_deadlines() => {}
            }
        } else {
            self.dial_on().await;
        }
    }

    async fn dial_on(mut self) {
        let mut before = None;
        let mut has_warned = false;
        let mut loopback = LoopbackWarning::default();

        loop {
            self.state(LinkState::Down);
            let Some(target) = self.peer.target(self.class) else {
                self.peer.changed(self.class).notified().await;
                continue;
            };
            if before.as_ref() != Some(&target) {
                // Failures at the previous address say nothing about this one.
                self.dial_failures = DialFailures::default();
                before = Some(target.clone());
                has_warned = false;
                loopback = LoopbackWarning::default();
            }

            let peer = Arc::clone(&self.peer);
            let class = self.class;
            let shared = Arc::clone(&self.shared);
            self.state(LinkState::Dialling);
            let attempt = Attempt {
                target: &target,
                generation: shared.generation(),
                unanswered: Mutex::default(),
                dialled: Mutex::default(),
                answered: AtomicBool::new(false),
            };
            let dialled = tokio::select! {
                dialled = self.dial(&attempt) => dialled,
                () = attempt.outdated(&shared, &peer, class) => continue,
            };

            let reason = match dialled {
                Ok(dialled) => {
                    loopback = LoopbackWarning::default();
                    let since = Instant::now();
                    peer.counters.class(class).connects += 1;
                    self.state(LinkState::Up);
                    let reason = self.serve(dialled, &target).await;
                    self.dial_failures.lasted(since.elapsed());
                    reason
                }
                Err(reason) => {
                    let is_answered = attempt.answered.load(Ordering::Relaxed);
                    self.dial_failures.failed(&reason, is_answered);
                    if let Some((local, addresses)) = self.ends(&target.address) {
                        has_warned = has_warned || warn_of_other_family(peer.node, local, &addresses);
                        if !is_answered {
                            loopback.note_unanswered(shared.me.node, peer.node, local, &addresses);
                        }
                    }
                    reason
                }
            };

            // A look-up counts its own failure, since the attempt may succeed without it.
            if !matches!(reason, Reason::Dns(..)) {
                peer.counters.class(class).down(reason.name());
            }
            let jitter = |limit| lock(&self.shared.random).up_to(limit);
            let wait = self.dial_failures.after(&reason, jitter);
            self.note(&reason, wait);
            if class == LinkClass::Forward {
                self.peer.forwards.down(wait);
            }

            if !wait.is_zero() {
                let changed = self.peer.changed(self.class).notified();
                let sooner = tokio::time::timeout(wait, changed).await.is_ok();
                if sooner && class == LinkClass::Forward {
                    self.peer.forwards.try_again();
                }
            }
        }
    }

    fn state(&self, state: LinkState) {
        self.peer.counters.class(self.class).state = state;
    }

    /// This node's address and those of the peer, for warnings. Only one of a peer's dialers gets them.
    fn ends(&self, name: &str) -> Option<(SocketAddr, Vec<SocketAddr>)> {
        let (LinkClass::Control, Ok(local)) = (self.class, self.endpoint.local_addr()) else {
            return None;
        };
        let addresses = match name.parse() {
            Ok(address) => vec![address],
            Err(_) => self.peer.names.get(name).known(),
        };
        Some((local, addresses))
    }

    fn note(&self, reason: &Reason, wait: Duration) {
        let node = self.peer.node;
        if self.class == LinkClass::Control {
            let is_second = matches!(reason, Reason::Theirs(CloseCode::SecondIncarnation));
            self.peer.is_id_in_use.store(is_second, Ordering::Relaxed);
        }
        if reason.is_refusal() {
            let who = Remote::Dialled(node);
            self.shared.record_refusal(who, None, reason);
        } else {
            tracing::debug!(node, class = ?self.class, %reason, ?wait, "not connected");
        }
    }

    /// Tries the configured address, then others that are known. Fails with the reason of the first.
    async fn dial(&mut self, attempt: &Attempt<'_>) -> Result<Opened, Reason> {
        let configured = &attempt.target.address;
        self.peer.names.keep(&self.peer.addresses(attempt.target));
        let first = match self.dial_configured(attempt).await {
            Err(reason) => reason,
            Ok(dialled) => {
                let address = dialled.0.connection.remote_address();
                self.peer.names.get(configured).note_worked(address);
                return Ok(dialled);
            }
        };

        for address in self.peer.addresses(attempt.target).iter().skip(1) {
            if let Ok(dialled) = self.dial_name(address, attempt).await {
                if self.class == LinkClass::Control {
                    let (link, _, _) = &dialled;
                    let advice = self.clone().advise(configured.clone(), address.clone(), Arc::clone(link));
                    tokio::spawn(advice);
                }
                return Ok(dialled);
            }
        }
        Err(first)
    }

    /// Dials the configured address and, if that fails or is slow to answer, the [hint](Self::hint).
    async fn dial_configured(&mut self, attempt: &Attempt<'_>) -> Result<Opened, Reason> {
        let beside = self.clone();
        let at_source = |(link, ..): &Opened| {
            link.at_source.store(attempt.is_by_ip(), Ordering::Relaxed);
        };

        let first = tokio::select! {
            biased;
            dialled = self.dial_name(&attempt.target.address, attempt) => dialled,
            (connecting, is_proven) = beside.until_hint_answers(attempt) => {
                let dialled = self.establish(connecting, attempt).await.inspect(at_source)?;
                dialled.0.is_address_proven.store(is_proven, Ordering::Relaxed);
                return Ok(dialled);
            }
        };

        let hint = self.hint(attempt).filter(|_| !self.must_prove(attempt));
        match (first, hint) {
            (Err(reason), Some(hint)) => self.dial_address(hint, attempt).await.inspect(at_source).or(Err(reason)),
            (first, _) => first,
        }
    }

    /// The source of the peer's own connection to this node. Peers dial from their listening port, so a restarted peer
    /// is found there while DNS has its old address or none, or while a NAT still forwards to its old container.
    ///
    /// A peer that advertises another address than the configured one has moved. It is dialled at that address, which
    /// the leader has to verify before it updates the configuration.
    fn hint(&self, attempt: &Attempt<'_>) -> Option<SocketAddr> {
        let configured = &attempt.target.address;
        let stated = lock(&self.peer.stated_address).clone();
        if stated.is_some_and(|stated| stated != *configured) {
            return None;
        }
        let key = (self.peer.node, LinkClass::Control);
        let link = lock(&self.shared.accepted).get(&key).cloned()?;
        let source = link.connection.remote_address();
        (link.is_open() && *lock(&attempt.dialled) != Some(source)).then_some(source)
    }

    /// A future voter has to prove its IP address: two nodes at dead addresses never find each other, since neither
    /// connects to the other. A name may merely be too new for DNS.
    fn must_prove(&self, attempt: &Attempt<'_>) -> bool {
        attempt.is_by_ip() && self.peer.is_future_voter.load(Ordering::Relaxed)
    }

    /// Resolves if the hint answers before any other address. No hello has been sent by then, so the peer never has to
    /// choose between two connections. Also returns whether the peer has proven its configured address.
    async fn until_hint_answers(&self, attempt: &Attempt<'_>) -> (Connecting, bool) {
        let is_open = || !attempt.answered.load(Ordering::Relaxed);
        let mut is_proven = false;
        loop {
            tokio::time::sleep(RETRY_AFTER).await;
            let Some(hint) = self.hint(attempt).filter(|_| is_open()) else {
                continue;
            };

            if !is_proven && self.must_prove(attempt) {
                is_proven = self.answers_new_flow(&attempt.target.address).await;
                if !is_proven {
                    continue;
                }
            }

            if let Ok(mut connecting) = self.connect(hint)
                && in_time(async { Ok(connecting.handshake_data().await?) }).await.is_ok()
                && is_open()
            {
                return (connecting, is_proven);
            }
        }
    }

    /// Whether the peer completes a handshake at an IP address when it is dialled from another port.
    ///
    /// A host that publishes a container's port forwards a known flow to the previous container for as long as packets
    /// keep coming. A new flow reaches the present one, whereas a dead address answers neither.
    async fn answers_new_flow(&self, address: &str) -> bool {
        let (Ok(address), Ok(mut local)) = (address.parse(), self.endpoint.local_addr()) else {
            return false;
        };
        local.set_port(0);
        let bound = {
            let _inside = self.socket_runtime.enter();
            Endpoint::client(local)
        };
        let Ok(endpoint) = bound else {
            return false;
        };
        let Ok(connecting) = self.connect_from(&endpoint, address) else {
            return false;
        };
        in_time(async { Ok(connecting.await?) }).await.is_ok()
    }

    /// Notes whether the peer has moved while it is connected at another address than the configured one: a
    /// leader may use that much later. Ends if the peer answers at the configured address too, since it may have
    /// started after the first attempt.
    async fn advise(self, configured: String, address: String, link: Arc<Link>) {
        let is_advertised = link.facts.peer_address == address;
        let mut advised = false;
        while link.is_open() {
            let silent = self.is_silent(&configured).await;
            let moved = silent == Some(true) && is_advertised;
            link.at_other_address.store(silent.is_some(), Ordering::Relaxed);
            link.moved.store(moved, Ordering::Relaxed);
            if silent.is_none() {
                return;
            }

            if !std::mem::replace(&mut advised, true) {
                let node = self.peer.node;
                tracing::warn!(
                    node,
                    %address,
                    %configured,
                    "the peer answers at another address than the cluster's configuration has: unless the leader \
                     updates it, run `members update {node} --address {address}`"
                );
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }

    /// Whether nothing answers at an address; none if the peer does.
    async fn is_silent(&self, address: &str) -> Option<bool> {
        // Only an address that was asked can be silent: the lookup of a name may fail for a moment.
        let mut is_silent = false;
        let mut answers = false;
        let mut look_up = self.look_up(&self.peer.names.get(address));
        let found = look_up.until(look_up.begun + LONGEST_LOOK_UP).await;

        for at in found.and_then(Result::ok).unwrap_or_default() {
            let Ok(connecting) = self.connect(at) else {
                continue;
            };
            match in_time(async { Ok(connecting.await?) }).await {
                Ok(_) => return None,
                Err(Reason::Timeout) => is_silent = true,
                Err(_) => answers = true,
            }
        }
        Some(is_silent && !answers)
    }

    fn look_up(&self, name: &Arc<Name>) -> LookUp {
        let peer = Arc::clone(&self.peer);
        let class = self.class;
        name.look_up(move |why| peer.counters.class(class).down(why.name()))
    }

    /// Tries every address that `name` resolves to, and those known from earlier. These come first if DNS is slow.
    async fn dial_name(&mut self, name: &str, attempt: &Attempt<'_>) -> Result<Opened, Reason> {
        if let Ok(address) = name.parse() {
            return self.dial_address(address, attempt).await;
        }

        let end = tokio::time::Instant::now() + HELLO_TIMEOUT;
        let name = self.peer.names.get(name);
        let mut look_up = self.look_up(&name);
        let mut failed = HashMap::new();
        if look_up.until(look_up.begun + RETRY_AFTER).await.is_none()
            && let Some(dialled) = self.dial_any(name.known(), &mut failed, attempt).await
        {
            return Ok(dialled);
        }

        let found = look_up.until(end).await.unwrap_or_else(|| Err(name.unanswered()));
        let all = [found.clone().unwrap_or_default(), name.known()].concat();
        if let Some(dialled) = self.dial_any(all, &mut failed, attempt).await {
            return Ok(dialled);
        }

        // An earlier address may be another node's by now, whose refusal must not delay the next attempt.
        let reason = found?.last().and_then(|address| failed.remove(address));
        Err(reason.unwrap_or_else(|| name.unanswered()))
    }

    /// Tries each address that has not `failed` yet.
    async fn dial_any(
        &mut self,
        addresses: Vec<SocketAddr>,
        failed: &mut HashMap<SocketAddr, Reason>,
        attempt: &Attempt<'_>,
    ) -> Option<Opened> {
        for address in addresses {
            if let Entry::Vacant(untried) = failed.entry(address) {
                match self.dial_address(address, attempt).await {
                    Ok(dialled) => return Some(dialled),
                    Err(reason) => untried.insert(reason),
                };
            }
        }
        None
    }

    fn connect(&self, address: SocketAddr) -> Result<Connecting, Reason> {
        self.connect_from(&self.endpoint, address)
    }

    /// Begins a handshake in which only this peer can answer.
    fn connect_from(&self, endpoint: &Endpoint, address: SocketAddr) -> Result<Connecting, Reason> {
        let shared = &self.shared;
        let client = lock(&shared.current).credentials.client();
        let tuning = shared.tuning;
        let mut transport = transport_config(Side::Dial(self.class), tuning);
        // Heartbeats and votes are small.
        if tuning.mtu == Mtu::Route
            && self.class != LinkClass::Control
            && let Some(mtu) = os::route_mtu(address)
        {
            discover_up_to(mtu, &mut transport);
        }

        let name = peer_dns_name(shared.cluster, self.peer.node);
        let config = client_config(client, transport);
        let connecting = endpoint.connect_with(config, address, &name);
        connecting.map_err(|error| Reason::Address(address.to_string(), error.to_string()))
    }

    async fn dial_address(&mut self, address: SocketAddr, attempt: &Attempt<'_>) -> Result<Opened, Reason> {
        *lock(&attempt.dialled) = Some(address);
        self.establish(self.connect(address)?, attempt).await
    }

    /// Completes the handshake and exchanges the hellos.
    async fn establish(&mut self, mut connecting: Connecting, attempt: &Attempt<'_>) -> Result<Opened, Reason> {
        let epoch = self.epoch;
        self.epoch = self.epoch.wrapping_add(1);
        let mut known = None;
        let begun = Instant::now();
        *lock(&attempt.unanswered) = Some(begun);
        self.state(LinkState::Dialling);

        let result = within(self.dial_failures.hello_timeout(), async {
            connecting.handshake_data().await?;
            lock(&attempt.unanswered).take();
            attempt.answered.store(true, Ordering::Relaxed);
            let connection = connecting.await?;
            known = Some(connection.clone());
            self.state(LinkState::Hello);
            self.exchange(connection, attempt, epoch).await
        })
        .await;

        match (&result, &known) {
            (Ok((link, ..)), _) => record_handshake(self.shared.labels(), link, begun.elapsed()),
            (Err(reason), Some(connection)) => refuse(connection, reason),
            (Err(_), None) => {}
        }
        result
    }

    /// The connection is up once the peer's hello has arrived: in TLS 1.3 the acceptor verifies the dialer's
    /// certificate after the dialer's handshake is done.
    async fn exchange(&self, connection: Connection, attempt: &Attempt<'_>, epoch: u64) -> Result<Opened, Reason> {
        let shared = &self.shared;
        let target = attempt.target;
        let node = match shared.named_node(&connection)? {
            Some(node) => node,
            None => shared.check_holder(&connection, target.node, true)?,
        };
        if node != target.node {
            return Err(IdentityError::OtherNode(node).into());
        }

        let (mut send, mut recv) = connection.open_bi().await?;
        let to = ReplicaId::new(node, target.incarnation.unwrap_or_default());
        let mine = shared.hello(self.class, to, epoch);
        let stated = shared.stated();
        send_hello(&mut send, &mine).await?;
        let hello = match read_hello(&mut recv).await {
            // The counter rose after this hello was written, and a newer hello overtook it.
            Err(Reason::Theirs(CloseCode::RolledBack)) if lock(&shared.facts).meta_seq > mine.facts.meta_seq => {
                return Err(Reason::Theirs(CloseCode::Rotating));
            }
            other => other?,
        };

        shared.check_hello(&hello, node)?;
        shared.check_meta_seq(&hello, connection.remote_address(), &stated)?;
        let chosen = hello.proto_min == PROTOCOL && hello.proto_max == PROTOCOL;
        if !chosen || hello.class != self.class {
            let why = "the answering hello does not match".to_owned();
            return Err(Reason::Ours(CloseCode::BadHello, why));
        }
        if target.incarnation.is_some_and(|wanted| wanted != hello.incarnation) {
            let why = format!("the peer is incarnation {}", hello.incarnation);
            return Err(Reason::Ours(CloseCode::WrongDestination, why));
        }

        shared.warn_of_differences(&hello);
        let peer = Arc::clone(&self.peer);
        let generation = attempt.generation;
        let link = Link::new(peer, connection, generation, &hello, true, epoch);
        Ok((link, send, recv))
    }

    /// Runs one stream after another until the connection ends or is no longer needed.
    async fn serve(&mut self, opened: Opened, target: &PeerAddress) -> Reason {
        let (link, mut send, mut recv) = opened;
        let shared = Arc::clone(&self.shared);
        let _registered = Registered::new(&shared, &link);
        let mut stalls = 0;

        loop {
            let class = self.class.messages();
            let streams = (&mut send, &mut recv);
            if let Some(class) = class {
                self.up(class, &link);
            }
            let end = self.serve_stream(&link, streams, target).await;
            if let Some(class) = class {
                self.down(class, link.epoch(), end.reason().to_string());
            }

            stalls = match end {
                End::Stalled => stalls + 1,
                _ => 0,
            };
            let is_last = matches!(end, End::Lost(_) | End::Malformed(_) | End::Unneeded(_));
            if is_last || self.class != LinkClass::Data {
                link.close(end.code(self.class));
                return end.reason();
            }
            if stalls >= STALLS {
                link.close(CloseCode::Stalled);
                let why = format!("{stalls} stalled streams in a row");
                return Reason::Ours(CloseCode::Stalled, why);
            }

            let _ = send.reset(VarInt::from(CloseCode::Shutdown.number()));
            let _ = recv.stop(VarInt::from(CloseCode::Shutdown.number()));
            (send, recv) = match in_time(async { Ok(link.connection.open_bi().await?) }).await {
                Ok(streams) => streams,
                Err(reason) => {
                    link.close(CloseCode::Stalled);
                    return reason;
                }
            };
            link.epoch.store(self.epoch, Ordering::Relaxed);
            self.epoch = self.epoch.wrapping_add(1);
        }
    }

    /// Begins the epoch of a stream.
    fn up(&self, class: Class, link: &Link) {
        let epoch = link.epoch();
        let compresses = self.shared.sends_with(link).lz4;
        let compressor = compresses.then(|| Arc::clone(&self.shared.compressor));
        self.peer.send_queue(class, false).open_with(epoch, compressor);
        tracing::debug!(peer = %link.replica, ?class, epoch, "up");
        self.shared.emit(NetworkEvent::Up {
            peer: link.replica,
            class,
            epoch,
            facts: PeerFacts { facts: link.facts.clone(), remote: Some(link.connection.remote_address()) },
        });
    }

    fn down(&self, class: Class, epoch: u64, reason: String) {
        self.peer.send_queue(class, false).close(epoch);
        tracing::debug!(node = self.peer.node, ?class, epoch, %reason, "down");
        self.shared.emit(NetworkEvent::Down { node: self.peer.node, class, epoch, reason });
    }

    async fn serve_stream(
        &self,
        link: &Link,
        (send, recv): (&mut SendStream, &mut RecvStream),
        target: &PeerAddress,
    ) -> End {
        let shared = &self.shared;
        let frames = async {
            match self.class.messages() {
                Some(class) => Io::new(shared, link, class).run(send, recv).await,
                None => forward(shared, link, send, recv).await,
            }
        };
        tokio::select! {
            end = frames => end,
            why = self.unneeded(link, target) => End::Unneeded(why),
        }
    }

    /// Resolves once the connection does not match the configured target.
    async fn unneeded(&self, link: &Link, target: &PeerAddress) -> &'static str {
        loop {
            self.peer.changed(self.class).notified().await;
            let Some(now) = self.peer.target(self.class) else {
                let is_peer = lock(&self.peer.target).is_some();
                return match self.class {
                    LinkClass::Forward if is_peer => "silent former leader",
                    _ => "no longer a peer",
                };
            };

            if now.address != target.address {
                return "moved to another address";
            }
            let wanted = now.incarnation;
            if wanted.is_some_and(|wanted| wanted != link.replica.incarnation) {
                return "replaced by another incarnation";
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;
    use crate::pki::certs::generate;
    use crate::quic::TransportOptions;
    use crate::types::Incarnation;

    /// Once the peer has answered, the restart does not depend on time.
    #[test]
    fn an_attempt_restarts_for_new_credentials_and_targets_at_any_speed() {
        let certs = generate("test", &[1], &[]).expect("certificates");
        let credentials = certs.credentials(1).expect("credentials");
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        let options = TransportOptions::new(listen, credentials, Incarnation([1; 16]));
        let shared = Shared::new(&options, Default::default(), Arc::new(|_| ()));
        let (peer, class) = (shared.peer(2), LinkClass::Control);
        let at = |port: u16| PeerAddress { node: 2, incarnation: None, address: format!("127.0.0.1:{port}") };

        let restarts = |answered: bool, age: Duration, change: &dyn Fn()| {
            let target = at(1);
            *lock(&peer.target) = Some(target.clone());
            let since = Instant::now().checked_sub(age);
            assert!(since.is_some(), "since boot");
            let attempt = Attempt {
                target: &target,
                generation: shared.generation(),
                unanswered: Mutex::new(since.filter(|_| !answered)),
                dialled: Mutex::default(),
                answered: AtomicBool::new(answered),
            };

            let mut outdated = pin!(attempt.outdated(&shared, &peer, class));
            let mut context = Context::from_waker(Waker::noop());
            assert!(outdated.as_mut().poll(&mut context).is_pending());
            change();
            peer.wake();
            outdated.as_mut().poll(&mut context).is_ready()
        };

        let (fresh, old) = (Duration::ZERO, 2 * RETRY_AFTER);
        let reload = || lock(&shared.current).number += 1;
        let moves = || *lock(&peer.target) = Some(at(2));
        for age in [fresh, old] {
            assert!(restarts(true, age, &reload));
            assert!(restarts(true, age, &moves));
            assert!(!restarts(true, age, &|| ()), "the peer answers");
        }
        assert!(restarts(false, old, &|| ()), "the first packet was lost");
    }
}
