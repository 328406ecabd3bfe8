//! The driver of every simulated cluster of cores: it carries out their outputs in order, as `node/driver.rs` does, and
//! checks each promise when it is sent. The seeded runs, the exhaustive search and the scripts differ only in what
//! happens next, and in what they observe.

use std::collections::VecDeque;

use super::disk::{Deferred, Disk, Envelope, Image, Item, NOOP, Write, payload_of};
use crate::core::{AppendEntries, AppendSource, AppendStatus, FoundStatus, Input, Message, Output, Persist};
use crate::types::{LogIndex, NodeId, ReplicaId, WriteId};

/// The error names the rule that a core broke.
pub(crate) type Checked<T = ()> = Result<T, String>;

/// The nodes and the network that the driver works on.
pub(crate) trait Harness {
    /// Bytes that every entry counts for in a leader's window.
    const ENTRY_BYTES: usize;

    fn replica(&self, node: NodeId) -> ReplicaId;
    fn disk(&mut self, node: NodeId) -> &mut Disk;
    fn step_core(&mut self, node: NodeId, input: Input, out: &mut Vec<Output>);
    /// The payload of the next proposed command.
    fn next_command(&mut self) -> u64;
    /// Passes a write to the node's disk.
    fn write(&mut self, node: NodeId, id: WriteId, write: Write);
    /// Passes a message to the network.
    fn transmit(&mut self, envelope: Envelope);
    /// Handles an output that neither writes entries nor sends a message. Returns the core's next input, if any.
    fn notice(&mut self, node: NodeId, output: Output, cause: Option<&Envelope>) -> Checked<Option<Input>>;

    /// The message as it is to be sent, or `None` if the transport refuses it.
    fn accept(&mut self, _node: NodeId, _to: NodeId, message: Message) -> Option<Message> {
        Some(message)
    }

    fn defer(&mut self, node: NodeId, message: Deferred) {
        self.disk(node).deferred.push(message);
    }
}

/// Passes one input to a core, and carries out its outputs. `cause` is the message that the input stands for.
pub(crate) fn drive(harness: &mut impl Harness, node: NodeId, input: Input, cause: Option<&Envelope>) -> Checked {
    let (mut next, mut new, mut outputs) = (Some(input), Vec::new(), VecDeque::new());
    loop {
        if let Some(input) = next.take() {
            harness.step_core(node, input, &mut new);
            outputs.extend(new.drain(..));
        }
        let Some(output) = outputs.pop_front() else {
            return Ok(());
        };
        match output {
            Output::Persist(it) => persist(harness, node, it, cause)?,
            Output::Send { to, message, after } => send(harness, node, to, message, after)?,
            Output::Replicate { to, append, last, max_bytes } => {
                let (seq, sent) = (append.seq, replicate(harness, node, to, append, last, max_bytes)?);
                next = Some(Input::Replicated { to, seq, sent });
            }
            Output::SendFirstEntry { to, message } => send_entries(harness, node, to, message, 0, 1)?,
            other => next = harness.notice(node, other, cause)?,
        }
    }
}

/// Sends the messages that waited for the writes up to `durable`.
pub(crate) fn send_deferred(harness: &mut impl Harness, node: NodeId, durable: WriteId) -> Checked {
    let ready: Vec<_> = harness.disk(node).deferred.extract_if(.., |deferred| deferred.after <= durable).collect();
    ready.into_iter().try_for_each(|deferred| transmit(harness, deferred.envelope, deferred.vouches))
}

fn persist(harness: &mut impl Harness, node: NodeId, persist: Persist, cause: Option<&Envelope>) -> Checked {
    let (term, truncate_from) = (persist.term, persist.truncate_from);
    let mut write = Write { hard: persist.hard_state, genesis: persist.genesis, truncate_from, ..Write::default() };
    let live = &harness.disk(node).live;
    let end = truncate_from.map_or(live.last(), |from| from - 1);
    let mut previous = live.hash_at(end).ok_or("a truncation beyond the log")?;

    let (first, new) = match persist.append {
        AppendSource::None => (0, Vec::new()),
        AppendSource::Noop { index } => (index, vec![(term, NOOP)]),
        AppendSource::Configuration { index, configuration } => {
            let payload = payload_of(&configuration);
            write.configurations.push((index, configuration));
            (index, vec![(term, payload)])
        }
        AppendSource::Proposals { first, count } => {
            let commands = (0..count).map(|_| (term, harness.next_command()));
            (first, commands.collect())
        }
        AppendSource::Message { from } => {
            let cause = cause.ok_or("a write without its entries")?;
            let new = cause.configurations.iter().filter(|(at, _)| *at >= from);
            write.configurations.extend(new.cloned());
            let items = cause.items[(from - cause.first) as usize..].iter();
            (from, items.map(|item| (item.term, item.payload)).collect())
        }
    };

    if !new.is_empty() && first != end + 1 {
        return Err(format!("{node} appends at {first}, its log ends at {end}"));
    }
    for (term, payload) in new {
        let item = Item::after(previous, term, payload);
        previous = item.hash;
        write.items.push(item);
    }

    harness.write(node, persist.id, write);
    Ok(())
}

fn send(harness: &mut impl Harness, node: NodeId, to: NodeId, message: Message, after: Option<WriteId>) -> Checked {
    let Some(message) = harness.accept(node, to, message) else {
        return Ok(());
    };
    let envelope = Envelope::bare(harness.replica(node), to, message);
    let vouches = match message {
        Message::AppendAck(ack) => harness.disk(node).live.hash_at(ack.match_index),
        _ => None,
    };
    let Some(after) = after else {
        return transmit(harness, envelope, vouches);
    };
    let deferred = Deferred { after, envelope, vouches };
    harness.defer(node, deferred);
    Ok(())
}

/// Returns the last entry and the bytes that were sent.
fn replicate<H: Harness>(
    harness: &mut H,
    node: NodeId,
    to: NodeId,
    mut append: AppendEntries,
    last: LogIndex,
    max_bytes: usize,
) -> Checked<Option<(LogIndex, usize)>> {
    let (prev, most) = (append.prev.index, (max_bytes / H::ENTRY_BYTES).max(1));
    let last = last.clamp(prev, prev + most as u64);
    append.count = (last - prev) as u32;
    let Some(message) = harness.accept(node, to, Message::Append(append)) else {
        return Ok(None);
    };
    send_entries(harness, node, to, message, prev, last)?;
    Ok(Some((last, append.count as usize * H::ENTRY_BYTES)))
}

/// Sends a message with the entries after `prev`, up to `last`.
pub(crate) fn send_entries(
    harness: &mut impl Harness,
    node: NodeId,
    to: NodeId,
    message: Message,
    prev: LogIndex,
    last: LogIndex,
) -> Checked {
    let mut envelope = Envelope::bare(harness.replica(node), to, message);
    let live = &harness.disk(node).live;
    let items = live.items.get(prev as usize..last as usize);
    envelope.first = prev + 1;
    envelope.items = items.ok_or("entries beyond the log are sent")?.to_vec();
    let within = (live.configurations.iter()).filter(|(at, _)| prev < *at && *at <= last);
    envelope.configurations = within.cloned().collect();
    transmit(harness, envelope, None)
}

fn transmit(harness: &mut impl Harness, sent: Envelope, vouches: Option<u64>) -> Checked {
    let (node, message) = (sent.from.node, &sent.message);
    if !is_durable(&harness.disk(node).durable, &sent, vouches) {
        return Err(format!("durable_promises: {node} promises what is not durable: {message:?}"));
    }
    harness.transmit(sent);
    Ok(())
}

/// Whether the term, the vote and the entries that a message promises are on the disk.
fn is_durable(disk: &Image, sent: &Envelope, vouches: Option<u64>) -> bool {
    let kept = match &sent.message {
        // A pre-vote names the next term, which has not begun.
        Message::PreVote(_) => return true,
        Message::PreVoteReply(reply) if reply.granted => return true,
        Message::AppendAck(ack) if ack.status == AppendStatus::Matched => {
            vouches.is_some() && disk.hash_at(ack.match_index) == vouches
        }
        Message::VoteReply(reply) if reply.granted => {
            disk.hard.term == reply.term && disk.hard.voted_for.node == sent.to
        }
        Message::Vote(_) => disk.hard.voted_for == sent.from,
        Message::FoundReply(reply) if reply.status == FoundStatus::Stored => {
            disk.last() >= 1 && !disk.genesis.is_none()
        }
        Message::Found(_) => disk.last() >= 1,
        _ => true,
    };
    kept && disk.hard.term >= sent.message.term()
}
