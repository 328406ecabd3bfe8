//! The connections on which nodes forward proposals, in the real frames.
//!
//! The connections promise what QUIC's do and no more: frames arrive at most once and in order, and nothing follows a
//! lost one. A request may still arrive after its sender has given it up, and even after requests of the next
//! connection.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::{Links, Network, SLOW_DELAY};
use crate::concurrency::lock;
use crate::core::Class;
use crate::network::{Forward, ForwardOutcome, ForwardReply, Forwarded, LinkClass, NetworkEvent, Recipient, Unsent};
use crate::quic::{Burst, FORWARD_GRACE};
use crate::sim::faults::ForwardResult;
use crate::types::random::Random;
use crate::types::{EntryKind, Micros, NodeId, ReplicaId};
use crate::wire::{Extensions, ForwardAssembler, ForwardFrame, ForwardRequest, FrameLimits, Malformed, encode_reply};

/// The longest time until a follower notices that its connection is broken.
const LONGEST_SILENCE: Micros = 1_000_000;
/// QUIC repeats what a link drops, so only this share of the drops, per mille, breaks a connection.
const FATAL_DROPS: u64 = 300;

// The directions of a connection.
const REQUESTS: usize = 0;
const ANSWERS: usize = 1;

/// A node and the life of its process.
type Process = (NodeId, u64);

/// What a follower's transport learns at a later time.
#[derive(Debug)]
pub(crate) enum ForwardEvent {
    /// The commands with these IDs have their answer, or could not be sent.
    Answered(Range<u64>, Forwarded),
    /// The deadline of the commands with these IDs is over.
    Overdue(Range<u64>),
    /// The connection with this number has ended.
    Ended(u64),
}

struct Connection {
    /// The sender in each direction: the follower, and the node that it takes for the leader.
    ends: [Process; 2],
    /// The connection is cut and slow together with this class, which is never that of appends, so that answers
    /// overtake entries.
    class: Class,
    extensions: Extensions,
    /// The arrival of the last frame in each direction, or `None` once a frame was lost.
    arrives: [Option<Micros>; 2],
}

/// A request without an answer.
struct OpenRequest {
    follower: Process,
    connection: Option<u64>,
    kind: EntryKind,
    reply: ForwardReply,
}

/// What leaders have answered, by the IDs of the commands.
type Answers = Arc<Mutex<Vec<(Range<u64>, ForwardOutcome)>>>;

/// The commands from `id` on that a leader has not answered.
struct Unanswered {
    answers: Answers,
    id: u64,
}

impl Recipient for Unanswered {
    fn answer(&mut self, count: usize, answer: Forwarded) {
        lock(&self.answers).push((self.id..self.id + count as u64, answer.unwrap_or(ForwardOutcome::ShuttingDown)));
    }

    fn split_to(&mut self, front: usize) -> ForwardReply {
        let first = Self { answers: Arc::clone(&self.answers), id: self.id };
        self.id += front as u64;
        ForwardReply::to(first, front)
    }
}

/// All connections and their requests.
pub(super) struct Forwarding {
    random: Random,
    connections: BTreeMap<u64, Connection>,
    next_connection: u64,
    /// By the ID of their first command.
    requests: BTreeMap<u64, OpenRequest>,
    next_request: u64,
    /// It has its own lock, since a reply may be dropped under the network's.
    answers: Answers,
    events: Vec<(Micros, ForwardEvent)>,
}

impl Forwarding {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            random: Random::named(seed, "forward connections", 0),
            connections: BTreeMap::new(),
            next_connection: 0,
            requests: BTreeMap::new(),
            next_request: 0,
            answers: Arc::default(),
            events: Vec::new(),
        }
    }

    /// Breaks the connections that have each of these nodes at one end.
    pub(super) fn disconnect(&mut self, now: Micros, nodes: &[NodeId]) {
        let mut broken = Vec::new();
        for (number, connection) in &mut self.connections {
            let ends = connection.ends.map(|(node, _)| node);
            if nodes.iter().all(|node| ends.contains(node)) {
                connection.arrives = [None; 2];
                broken.push(*number);
            }
        }
        for number in broken {
            self.end_soon(now, number);
        }
    }

    fn end_soon(&mut self, now: Micros, connection: u64) {
        let silence = self.random.below(LONGEST_SILENCE) >> self.random.below(8);
        self.events.push((now + silence, ForwardEvent::Ended(connection)));
    }

    /// A request as the leader's driver gets it.
    fn received(&self, request: ForwardRequest, payload: Bytes) -> Forward {
        let unanswered = Unanswered { answers: Arc::clone(&self.answers), id: request.id };
        Forward {
            term: request.term,
            kind: request.kind,
            payload,
            patience: Duration::from_millis(request.deadline_ms.into()),
            line: request.sequenced,
            waits: false,
            reply: ForwardReply::to(unanswered, request.count),
        }
    }

    /// The open request that has the command with this ID, and the ID of its first.
    fn request_with(&self, id: u64) -> Option<(u64, &OpenRequest)> {
        let (first, open) = self.requests.range(..=id).next_back()?;
        (id < first + open.reply.count() as u64).then_some((*first, open))
    }

    /// Removes the commands with these IDs from their request.
    fn take_answered(&mut self, ids: &Range<u64>) -> Option<OpenRequest> {
        let (first, _) = self.request_with(ids.start)?;
        let mut after = self.requests.remove(&first)?;
        let [before, answered] = after.reply.cut(first, ids).map(|reply| OpenRequest { reply, ..after });
        let rest = [(first, before), (ids.end, after)];
        self.requests.extend(rest.into_iter().filter(|(_, open)| open.reply.count() > 0));
        Some(answered)
    }
}

impl Network {
    /// Sends what leaders have answered. Returns the events that were caused since the last call, with their times.
    pub(crate) fn take_forward_events(&self) -> Vec<(Micros, ForwardEvent)> {
        let mut state = self.state();
        let answers = std::mem::take(&mut *lock(&state.forwarding.answers));
        for (ids, outcome) in answers {
            state.send_answer(ids, outcome);
        }
        std::mem::take(&mut state.forwarding.events)
    }

    /// Ends the requests that an event concerns. Returns their follower, whose driver has input then.
    pub(crate) fn end_forwards(&self, event: ForwardEvent) -> Option<Process> {
        let state = &mut *self.state();
        let all = &mut state.forwarding;
        let (ended, mut answer) = match event {
            ForwardEvent::Answered(ids, answer) => (vec![all.take_answered(&ids)?], Some(answer)),
            ForwardEvent::Overdue(ids) => {
                (all.requests.extract_if(ids, |_, _| true).map(|(_, open)| open).collect(), None)
            }
            ForwardEvent::Ended(number) => {
                all.connections.remove(&number);
                let lost = all.requests.extract_if(.., |_, open| open.connection == Some(number));
                (lost.map(|(_, open)| open).collect(), None)
            }
        };

        let follower = ended.first()?.follower;
        for request in ended {
            if request.kind == EntryKind::Command {
                let result = answer.as_ref().map_or(ForwardResult::Lost, result_of);
                state.faults.count_forwarded(result, request.reply.count() as u64);
            }
            // Without an answer the reply is dropped, as the real transport does when a connection ends.
            if let Some(answer) = answer.take() {
                request.reply.answer(answer);
            }
        }
        Some(follower)
    }
}

impl Links {
    /// Sends the proposals of one turn in one write.
    pub(super) fn forward(&mut self, from: ReplicaId, to: NodeId, forwards: Vec<Forward>) {
        let life = self.ports.get(&from.node).map_or(0, |port| port.life);
        let follower = (from.node, life);
        let connection = self.connect(follower, to);

        let all = &mut self.forwarding;
        let burst = Burst::new(connection.map(|number| all.connections[&number].extensions).unwrap_or_default());
        let parts = |run: Forward| if burst.takes_run(&run) { vec![run] } else { run.singles().collect() };
        let forwards: Vec<_> = forwards.into_iter().flat_map(parts).collect();

        let mut requests = Vec::new();
        for forward in forwards {
            let id = all.next_request;
            let kind = forward.kind;
            let count = forward.reply.count();
            all.next_request += count as u64;
            let timeout = (forward.patience + FORWARD_GRACE).as_micros() as Micros;
            all.events.push(match connection {
                Some(_) => (self.now + timeout, ForwardEvent::Overdue(id..all.next_request)),
                None => (self.now, ForwardEvent::Answered(id..all.next_request, Err(Unsent))),
            });
            let open = OpenRequest { follower, connection, kind, reply: forward.reply };
            all.requests.insert(id, open);
            let request = ForwardRequest {
                term: forward.term,
                id,
                count,
                kind,
                deadline_ms: forward.patience.as_millis() as u32,
                sequenced: forward.line,
            };
            requests.push((request, forward.payload));
        }

        let Some(number) = connection else { return };
        let connection = &self.forwarding.connections[&number];
        let [_, leader] = connection.ends;
        match carry_requests(&requests, connection.extensions, self.frame_limits(from.node)) {
            Ok(frames) => {
                for frame in frames {
                    let Some(at) = self.arrival(number, REQUESTS) else {
                        return;
                    };
                    for (request, payload) in frame {
                        let forward = self.forwarding.received(request, payload);
                        self.deliver(at, leader, None, NetworkEvent::Forward { from, forward });
                    }
                }
            }
            Err(error) => self.broken = Some(format!("{from} forwarded a bad frame: {error}")),
        }
    }

    fn send_answer(&mut self, ids: Range<u64>, outcome: ForwardOutcome) {
        let request = self.forwarding.request_with(ids.start);
        let connection = request.and_then(|(_, request)| request.connection);
        let Some(at) = connection.and_then(|number| self.arrival(number, ANSWERS)) else {
            return;
        };
        match carry_answer(ids, outcome) {
            Ok(event) => self.forwarding.events.push((at, event)),
            Err(error) => self.broken = Some(format!("a leader sent a bad answer: {error}")),
        }
    }

    /// The number of a follower's connection to a node, which is dialled if there is none.
    fn connect(&mut self, follower: Process, to: NodeId) -> Option<u64> {
        let mut connections = self.forwarding.connections.iter();
        let known = connections.find(|(_, open)| open.ends[0] == follower && open.ends[1].0 == to);
        if let Some((number, _)) = known {
            return Some(*number);
        }

        let random = &mut self.forwarding.random;
        let class = random.pick(&[Class::Control, Class::Bulk])?;
        let extensions = Extensions { lz4: random.chance(200), ..Extensions::ALL };
        let own = self.ports.get(&follower.0)?;
        let peer = self.ports.get(&to)?;
        if !own.dials.contains(&to) || !own.accepts(peer) || self.is_cut((follower.0, to, class)) {
            return None;
        }

        let connection =
            Connection { ends: [follower, (to, peer.life)], class, extensions, arrives: [Some(self.now); 2] };
        let all = &mut self.forwarding;
        all.next_connection += 1;
        all.connections.insert(all.next_connection, connection);
        Some(all.next_connection)
    }

    /// When the next frame in this direction arrives, unless it is lost.
    fn arrival(&mut self, number: u64, direction: usize) -> Option<Micros> {
        let connection = self.forwarding.connections.get(&number)?;
        let previous = connection.arrives[direction]?;
        let class = connection.class as usize;
        let now = self.now;
        let ends = connection.ends;
        let link = self.link(ends[direction].0, ends[1 - direction].0);
        let is_cut = link.cut_until[class] > now;
        let is_slow = link.slow_until[class] > now;
        let factor = link.factor;
        let earliest = previous.max(link.clogged_until);

        let rates = &self.rates;
        let random = &mut self.forwarding.random;
        let mut at = now + 1 + random.within(&rates.latency);
        if is_slow || random.chance(rates.delay * factor) {
            at += random.within(&SLOW_DELAY);
        }

        let is_lost = is_cut || random.chance(rates.drop * factor) && random.chance(FATAL_DROPS);
        if is_lost {
            self.forwarding.end_soon(now, number);
        }
        let arrives = (!is_lost).then_some(at.max(earliest));
        self.forwarding.connections.get_mut(&number)?.arrives[direction] = arrives;
        arrives
    }
}

/// Encodes requests and decodes them again, as two transports do. Returns those of each frame.
fn carry_requests(
    requests: &[(ForwardRequest, Bytes)],
    extensions: Extensions,
    limits: FrameLimits,
) -> Result<Vec<Vec<(ForwardRequest, Bytes)>>, Malformed> {
    let mut burst = Burst::new(extensions);
    for (request, payload) in requests {
        burst.add(request, payload);
    }
    burst.finish();

    let mut assembler = ForwardAssembler::new(LinkClass::Forward, false, limits).with(extensions);
    for chunk in burst.chunks {
        assembler.feed(chunk);
    }
    let mut frames = Vec::new();
    while let Some(frame) = assembler.next_frame()? {
        frames.push(match frame {
            ForwardFrame::Request(request, payload) => vec![(request, payload)],
            ForwardFrame::Batch(commands) => commands,
            ForwardFrame::Reply(..) => return Err(Malformed::Order),
        });
    }

    if frames.iter().flatten().ne(requests) {
        return Err(Malformed::Field("other requests arrived than were sent"));
    }
    Ok(frames)
}

/// Encodes an answer and decodes it again.
fn carry_answer(ids: Range<u64>, outcome: ForwardOutcome) -> Result<ForwardEvent, Malformed> {
    let mut frame = BytesMut::new();
    let limits = FrameLimits::default();
    let body = encode_reply(ids, outcome, &limits, &mut frame);
    frame.extend_from_slice(&body);
    let mut assembler = ForwardAssembler::new(LinkClass::Forward, true, limits);
    assembler.feed(frame.freeze());
    match assembler.next_frame()? {
        Some(ForwardFrame::Reply(ids, outcome)) => Ok(ForwardEvent::Answered(ids, Ok(outcome))),
        _ => Err(Malformed::Field("the frame is no complete answer")),
    }
}

fn result_of(answer: &Forwarded) -> ForwardResult {
    use ForwardOutcome as Of;
    match answer {
        Err(Unsent) => ForwardResult::Unsent,
        Ok(Of::Applied { .. } | Of::AnswerNotKept) => ForwardResult::Applied,
        Ok(Of::Unknown { .. }) => ForwardResult::Unknown,
        Ok(Of::NotLeader { .. }) => ForwardResult::NotLeader,
        Ok(Of::Overloaded { .. }) => ForwardResult::Overloaded,
        Ok(Of::Deadline) => ForwardResult::Deadline,
        Ok(Of::Overtaking) => ForwardResult::Overtaking,
        Ok(Of::SessionExpired | Of::SessionStale { .. } | Of::SessionFull { .. }) => ForwardResult::SessionRefused,
        Ok(Of::Invalid { .. } | Of::ShuttingDown | Of::Failed(_)) => ForwardResult::OtherRefusal,
    }
}

#[cfg(test)]
mod tests {
    use crate::sim::world::World;
    use crate::sim::{DiskLedgerWorkload, ForwardResult, Plan, RegisterWorkload, Report, Workload};

    /// Links lose and delay frames, and the leader changes twice.
    const SCRIPT: &str = "seed 1\nnodes 3\ntruth-every 97\nforward 800\ndrop 30\ndelay 10
        latency 2000..6000\nsync 100..900\nprepare 100..900\napply 100..900\nproposals 6000..12000
        at 1200000 hand-over leader other 1 for 0 draw 0
        at 1600000 power-cut leader other 1 for 300000 draw 0";

    fn run<W: Workload>(workload: W, script: &str) -> Report {
        let plan: Plan = script.parse().expect("a script");
        let mut world = World::new(workload, plan);
        assert_eq!(world.run(2_600_000, |_| false), Ok(false));
        world.clients.check_order(&world.invariants).expect("order");
        assert_eq!(world.clients.check_history(&world.invariants), Ok(()));
        world.report()
    }

    #[test]
    fn forwarded_commands_end_with_each_certainty_in_memory_and_on_disk() {
        for report in [run(RegisterWorkload, SCRIPT), run(DiskLedgerWorkload, SCRIPT)] {
            use ForwardResult::{Applied, Lost, NotLeader, Unsent};
            let [applied, lost, refused, unsent] =
                [Applied, Lost, NotLeader, Unsent].map(|result| report.forwarded(result));
            assert!(applied > 0 && lost > 0 && refused + unsent > 0, "{report:?}");
        }
    }

    #[test]
    fn runs_and_batches_keep_their_order_at_followers() {
        let script = format!("{SCRIPT}\nruns 200");
        for report in [run(RegisterWorkload, &script), run(DiskLedgerWorkload, &script)] {
            assert!(report.joined > 100 && report.rounds > 0, "{report:?}");
        }
    }

    #[test]
    fn a_script_without_the_line_forwards_nothing() {
        let report = run(RegisterWorkload, &SCRIPT.replace("forward 800", ""));
        assert!(report.acked > 0 && report.faults.forwarded.is_empty(), "{report:?}");
    }
}
