//! The lines at the default level by which the log alone explains an incident. A healthy cluster has none.
//!
//! [`Incidents`] reads the core a few times a second, and whenever its term or leader changes. It passes plain numbers
//! to the parts that decide, which are the modules here. Each has a [`Subject`], which limits its lines. `changes`
//! compares committed configurations, and `line` has the texts. None of this changes what a node does.

mod campaigns;
mod catch_up;
mod changes;
mod contact;
mod leader;
mod line;
mod losses;
mod own_network;
mod wall_clock;

use std::collections::BTreeMap;

use super::progress::{Progress, longest_election};
use super::subject::{Observation, Subject};
use super::wakeups::Paused;
use crate::core::{Message, RaftCore, RaftRole, Sending};
use crate::network::LinkQualities;
use crate::node::clock::Now;
use crate::types::{Micros, NodeId, Term};
use campaigns::Campaigns;
use catch_up::CatchUp;
use changes::Changes;
use contact::Contact;
use leader::Leader;
use line::Line;

use own_network::{ANSWER_GRACE, OwnNetwork};
use wall_clock::WallClock;

/// The time between two looks at a core whose term and leader stay the same.
const LOOK_INTERVAL: Micros = 100_000;

/// Decides what the log says about leaders, peers and members.
#[derive(Debug, Default)]
pub(crate) struct Incidents {
    next_look: Micros,
    /// The term and its leader at the last look.
    seen: (Term, Option<NodeId>),
    /// Until then a pause of this process may be the reason why it has not heard a peer.
    excused_until: Micros,
    links: LinkQualities,
    pauses: Subject<Line>,
    wall_clock: WallClock,
    losses: BTreeMap<NodeId, Subject<Line>>,
    own_network: OwnNetwork,
    leader: Leader,
    campaigns: Campaigns,
    /// The members that this node has led. They outlast a term, so that the limits on their lines do too.
    followers: BTreeMap<NodeId, Follower>,
    changes: Changes,
}

#[derive(Debug, Default)]
struct Follower {
    contact: Contact,
    catch_up: CatchUp,
}

impl Incidents {
    /// Takes the committed configuration of a node that starts as known.
    pub(crate) fn start(&mut self, core: &RaftCore, links: LinkQualities) {
        self.links = links;
        self.changes = Changes::after(core.committed_configuration());
    }

    /// Notes a pause of this process that has just ended.
    #[cold]
    pub(crate) fn note_pause(&mut self, core: &RaftCore, now: Micros, paused: Paused) {
        // Messages have queued up meanwhile, and after a long pause the peers have to connect again.
        let excuse = longest_election(core).min(2 * paused.at_least);
        self.excused_until = self.excused_until.max(now + excuse);
        self.own_network.note_pause(now, paused.at_least);
        if paused.at_most >= core.shortest_election_timeout() {
            let line = Line::Paused { time: paused.at_most };
            self.pauses.change(self.look_at(core, now), line);
            self.log_due(core.me().node, now);
        }
    }

    /// Notes a message that this node sends.
    #[cold]
    pub(crate) fn note_sent(&mut self, core: &RaftCore, to: NodeId, message: &Message) {
        match message {
            Message::PreVote(request) | Message::Vote(request) if asks_for_vote(core, to) => {
                let is_pre_vote = matches!(message, Message::PreVote(_));
                self.campaigns.note_request(to, request.round, is_pre_vote);
            }
            Message::SnapshotOffer(_) => {
                if let Some(follower) = self.followers.get_mut(&to) {
                    follower.catch_up.note_offer();
                }
            }
            _ => {}
        }
    }

    /// Notes a message that this node has received.
    #[cold]
    pub(crate) fn note_received(&mut self, now: Micros, from: NodeId, message: &Message) {
        match message {
            Message::PreVoteReply(reply) | Message::VoteReply(reply) => {
                self.campaigns.note_reply(from, reply.round, reply.reason);
            }
            Message::PreVote(_) => {
                if let Some(follower) = self.followers.get_mut(&from) {
                    follower.contact.note_campaign(now);
                }
            }
            _ => {}
        }
    }

    /// Logs what is due at the end of a turn. A busy turn pays only for the comparisons.
    #[inline]
    pub(crate) fn report(&mut self, core: &RaftCore, progress: &Progress, now: Now) {
        if now.mono >= self.next_look || self.seen != (core.term(), core.leader()) {
            self.look(core, progress.heard_leader_at(), now);
        }
        if self.changes.index() < core.configured_at() {
            self.log_changes(core);
        }
    }

    #[cold]
    fn look(&mut self, core: &RaftCore, heard_at: Micros, Now { mono: now, wall }: Now) {
        self.next_look = now + LOOK_INTERVAL;
        let node = core.me().node;
        let look = self.look_at(core, now);
        self.wall_clock.observe(look, wall);
        for (peer, link) in self.links.all() {
            losses::observe(self.losses.entry(peer).or_default(), look, peer, link);
        }

        let (seen_term, seen_leader) = std::mem::replace(&mut self.seen, (core.term(), core.leader()));
        let has_led = seen_leader == Some(node);
        if core.is_leader() {
            if !has_led || seen_term != look.term {
                self.leader.note_win(look, core.votes().collect());
                self.begin_term(core, now);
            }
            self.campaigns.observe(look, true);
            self.observe_followers(core, look);
            self.observe_links(core, look);
        } else if !core.failed() {
            self.own_network.note_no_lead();
            if has_led {
                // A leader without a quorum steps down as soon as its peers count as silent.
                let term = seen_term;
                self.observe_followers(core, Observation { term, ..look });
            }
            let follows = self.leader.observe(look, core.leader(), heard_at);
            self.campaigns.observe(look, follows);
            if follows {
                for follower in self.followers.values_mut() {
                    follower.contact.note_other_leader();
                }
            }
        }

        self.log_due(node, now);
    }

    fn look_at(&self, core: &RaftCore, now: Micros) -> Observation {
        Observation { is_excused: now < self.excused_until, ..Observation::of(core, now) }
    }

    fn begin_term(&mut self, core: &RaftCore, now: Micros) {
        for peer in core.tracked() {
            let follower = self.followers.entry(peer.node).or_default();
            follower.contact.begin_term(now);
            follower.catch_up.begin_term();
        }
    }

    fn observe_followers(&mut self, core: &RaftCore, look: Observation) {
        for peer in core.tracked() {
            let follower = self.followers.entry(peer.node).or_default();
            let answers = follower.contact.observe(look, peer.node, peer.answered_at, peer.allowance);
            // A member that is down has its own line, whatever it lacks.
            if answers && core.is_leader() {
                let needs = peer.sending == Sending::Snapshot || core.needs_snapshot(peer.node);
                follower.catch_up.observe(look, peer.node, needs, peer.match_index, core.commit());
            }
        }
    }

    fn observe_links(&mut self, core: &RaftCore, look: Observation) {
        let peers = core.tracked().map(|peer| {
            let limit = look.longest_timeout + peer.allowance + ANSWER_GRACE;
            let answers = peer.answered_at.is_some_and(|at| look.now <= at + limit);
            (peer.node, self.links.of(peer.node).filter(|_| answers))
        });
        self.own_network.observe(look, &Vec::from_iter(peers));
    }

    fn log_due(&mut self, node: NodeId, now: Micros) {
        let own = [
            &mut self.pauses,
            &mut self.wall_clock.subject,
            &mut self.leader.subject,
            &mut self.campaigns.subject,
            &mut self.own_network.subject,
        ];
        let followers = self
            .followers
            .values_mut()
            .flat_map(|follower| [&mut follower.contact.subject, &mut follower.catch_up.subject]);

        for subject in own.into_iter().chain(followers).chain(self.losses.values_mut()) {
            if let Some(record) = subject.take_due(now) {
                record.log(node, &self.links);
            }
        }
    }

    #[cold]
    fn log_changes(&mut self, core: &RaftCore) {
        for (index, configuration) in core.configurations().iter().filter(|(index, _)| *index <= core.commit()) {
            for change in self.changes.note(core.me(), *index, configuration) {
                change.log(core.me().node, core.leader(), core.term(), *index);
                // A member with the same id may be added later, and has its own history.
                self.followers.retain(|node, _| core.tracked().any(|peer| peer.node == *node));
            }
        }
    }
}

/// Whether a request to `node` is for its vote. Learners are asked too, and a node under repair asks only for terms.
fn asks_for_vote(core: &RaftCore, node: NodeId) -> bool {
    let campaigns = matches!(core.role(), RaftRole::PreCandidate | RaftRole::Candidate);
    let is_voter = core.configuration().is_some_and(|configuration| {
        configuration.incoming.iter().chain(&configuration.outgoing).any(|voter| voter.replica.node == node)
    });
    campaigns && is_voter
}
