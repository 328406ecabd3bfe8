//! The texts and fields of the lines. Operators search for them, so they stay as they are released.

use std::collections::BTreeMap;

use crate::core::VoteReason;
use crate::network::{LinkQualities, LinkQuality};
use crate::node::health::subject::{Record, log_record};
use crate::types::{LogIndex, Micros, NodeId, ReplicaId, Term};

const TARGET: &str = "conveyor_raft::cluster";

/// What each voter has answered to a campaign, if anything.
pub(super) type Answers = BTreeMap<NodeId, Option<VoteReason>>;

/// A state of this node or of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Line {
    Paused { time: Micros },
    Lost { leader: NodeId, silent: Micros },
    Follows { leader: NodeId, leaderless: Option<Micros> },
    Won { votes: Vec<NodeId>, leaderless: Option<Micros> },
    Fails { campaigns: u32, answers: Answers },
    Silent { peer: NodeId, silent: Micros },
    OneWay { peer: NodeId, silent: Micros },
    Heard { peer: NodeId, silent: Option<Micros> },
    NeedsSnapshot { peer: NodeId },
    CaughtUp { peer: NodeId, took: Micros },
    AllLinksBad { links: Vec<(NodeId, LinkQuality)> },
    GoodLink { peer: NodeId },
    Lossy { peer: NodeId },
    NoLongerLossy { peer: NodeId },
    ClockStep { seconds: i64 },
}

impl Line {
    /// The peer whose link may explain the line.
    fn link_to(&self) -> Option<NodeId> {
        match *self {
            Self::Lost { leader: peer, .. }
            | Self::Silent { peer, .. }
            | Self::OneWay { peer, .. }
            | Self::Heard { peer, .. }
            | Self::NeedsSnapshot { peer }
            | Self::Lossy { peer }
            | Self::NoLongerLossy { peer }
            | Self::GoodLink { peer } => Some(peer),
            _ => None,
        }
    }
}

impl Record<Line> {
    pub(super) fn log(&self, node: NodeId, links: &LinkQualities) {
        let link = self.line.link_to().and_then(|peer| links.of(peer));
        macro_rules! log {
            ($text:literal $($fields:tt)*) => { log!(info, $text $($fields)*) };
            ($level:ident, $text:literal $(, $field:ident = $value:expr)*) => {
                log_record!(
                    $level,
                    TARGET,
                    self,
                    [
                        node,
                        $($field = $value,)*
                        rtt_ms = link.map(LinkQuality::rtt_ms),
                        lost_percent = link.map(|link| link.lost_percent)
                    ],
                    $text
                )
            };
        }

        match self.line {
            Line::Paused { time } => log!("this process was paused or lacked processor time", paused_ms = ms(time)),
            Line::Lost { leader, silent } => {
                log!("this node has lost its leader", leader = leader, silent_ms = ms(silent), peer = leader)
            }
            Line::Follows { leader, leaderless } => {
                log!("this node follows a leader", leader = leader, leaderless_ms = leaderless.map(ms))
            }
            Line::Won { ref votes, leaderless } => log!(
                "this node has won an election",
                leader = node,
                votes = list(votes.iter().map(NodeId::to_string)),
                leaderless_ms = leaderless.map(ms)
            ),
            Line::Fails { campaigns, ref answers } => log!(
                "this node keeps failing to be elected",
                campaigns = campaigns,
                granted = voters_with(answers, Some(VoteReason::Granted)),
                refused = list(answers.iter().filter_map(refusal)),
                unanswered = voters_with(answers, None)
            ),
            Line::Silent { peer, silent } => {
                log!("this leader does not hear a peer", peer = peer, leader = node, silent_ms = ms(silent))
            }
            Line::OneWay { peer, silent } => log!(
                "the link to a peer works one way: its campaigns arrive, but it does not hear this leader",
                peer = peer,
                leader = node,
                silent_ms = ms(silent)
            ),
            Line::Heard { peer, silent } => {
                log!("this leader hears a peer again", peer = peer, leader = node, silent_ms = silent.map(ms))
            }
            Line::NeedsSnapshot { peer } => log!(
                "a follower needs a snapshot, since it is empty or the log no longer has its next entry",
                peer = peer,
                leader = node
            ),
            Line::CaughtUp { peer, took } => {
                log!("a follower has caught up after a snapshot", peer = peer, leader = node, took_ms = ms(took))
            }
            Line::AllLinksBad { ref links } => log!(
                warn,
                "the links to all peers lose packets or are far slower than usual, although each peer still answers: \
                 check this leader's own network",
                links = list(links.iter().map(describe_link))
            ),
            Line::GoodLink { peer } => {
                log!("this leader has a good link to a peer again", peer = peer, leader = node)
            }
            Line::Lossy { peer } => {
                log!(warn, "the link to a peer keeps losing packets: check the network between both", peer = peer)
            }
            Line::NoLongerLossy { peer } => log!("the link to a peer no longer loses packets", peer = peer),
            Line::ClockStep { seconds } => {
                let way = if seconds < 0 { "back" } else { "forward" };
                let by = seconds.unsigned_abs();
                log!(warn, "the wall clock of this node has stepped {way} by {by} s", step_s = seconds)
            }
        }
    }
}

fn ms(time: Micros) -> u64 {
    time / 1000
}

/// Joins the items. Without any, the field is left out.
fn list(items: impl Iterator<Item = String>) -> Option<String> {
    items.reduce(|list, item| format!("{list}, {item}"))
}

fn describe_link((peer, link): &(NodeId, LinkQuality)) -> String {
    let usual = LinkQuality { round_trip: link.usual_round_trip, ..*link };
    format!("to {peer}: {} % lost and {} ms (usually {})", link.lost_percent, link.rtt_ms(), usual.rtt_ms())
}

fn voters_with(answers: &Answers, wanted: Option<VoteReason>) -> Option<String> {
    let voters = answers.iter().filter(|(_, answer)| **answer == wanted);
    list(voters.map(|(voter, _)| voter.to_string()))
}

fn refusal((voter, answer): (&NodeId, &Option<VoteReason>)) -> Option<String> {
    let why = match (*answer)? {
        VoteReason::Granted => return None,
        VoteReason::StaleTerm => "has a newer term",
        VoteReason::AlreadyVoted => "has voted for another",
        VoteReason::LogBehind => "has a newer log",
        VoteReason::Sticky => "has a leader or has just started",
        VoteReason::NoVoter => "is under repair or knows this node as removed",
    };
    Some(format!("{voter} {why}"))
}

/// A committed change of the cluster. These are rare and each one matters, so no limit applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Committed {
    Member { who: ReplicaId, was: &'static str },
    Level { from: u32, to: u32 },
    Version { from: u16, to: u16 },
}

impl Committed {
    pub(super) fn log(self, node: NodeId, leader: Option<NodeId>, term: Term, index: LogIndex) {
        let text = match self {
            Self::Member { who, was } => {
                let peer = who.node;
                return tracing::info!(target: TARGET, node, peer, %who, leader, term, index, "a member was {was}");
            }
            Self::Level { from, to } => format!("the cluster has risen to feature level {to}, from {from}"),
            Self::Version { from, to } => format!("the state machine has risen to version {to}, from {from}"),
        };
        tracing::info!(target: TARGET, node, leader, term, index, "{text}");
    }
}
