//! The endpoints that a client may use: the given ones, and those of the members if it follows them.
//!
//! Addresses are reused, and a cluster's ID derives from its name alone. So a cluster is recognised by the incarnations
//! of its present and removed members, which are random and which nodes of every release report.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use tokio::time::Instant;

use crate::concurrency::lock;
use crate::proto::{Member, MembershipResponse};
use crate::types::LogIndex;

/// For this long after a failure, calls also go to the learned endpoints.
const FALLBACK_FOR: Duration = Duration::from_secs(10);
/// After this many polls without a leader, the client's cluster counts as gone.
const GONE_AFTER_POLLS: u32 = 5;

#[derive(Debug, Default)]
pub(in crate::client) struct Members {
    given: Vec<String>,
    /// Set once the client follows the members. Other clients take no lock here.
    learned: OnceLock<Mutex<Learned>>,
}

#[derive(Debug, Default)]
struct Learned {
    /// The newest configuration of the client's cluster; `None` until a node has reported one.
    roster: Option<Roster>,
    /// The incarnation that last answered at an endpoint, or `None` for a node that was no member. An entry stays while
    /// its endpoint is silent. Every key is a given endpoint or one of `roster`.
    last_seen: HashMap<String, Option<String>>,
    /// The member that last answered at a given endpoint, whatever has answered there since.
    last_member: HashMap<String, String>,
    /// Whether any poll has found a leader in the client's cluster.
    has_had_leader: bool,
    /// The polls in a row that have found none.
    polls_without_leader: u32,
    /// The endpoints at which a member answered the last poll.
    answering: BTreeSet<String>,
    last_failure: Option<Instant>,
}

/// What one node reports of its cluster.
#[derive(Clone, Debug)]
struct Roster {
    /// The indexes of the committed configuration and of that in force. Only the first never falls.
    indexes: (LogIndex, LogIndex),
    /// The members of both configurations, since the one in force may still be dropped.
    members: Vec<Member>,
    /// The incarnations of these members and of the removed ones.
    incarnations: BTreeSet<String>,
    /// The incarnation of the reporting node, if it takes itself for a member.
    reporter: Option<String>,
    has_leader: bool,
}

impl Roster {
    /// `None` for a node that has joined no cluster.
    fn of(answer: &MembershipResponse) -> Option<Self> {
        let in_force = answer.in_force.as_ref()?;
        let committed = answer.committed.as_ref();
        let members: Vec<Member> = [in_force]
            .into_iter()
            .chain(committed)
            .flat_map(|configuration| [&configuration.members, &configuration.old_voters])
            .flatten()
            .cloned()
            .collect();
        let removed = in_force.removed.iter().filter_map(|replica| Some(replica.split_once('@')?.1.to_owned()));
        let present = members.iter().map(|member| member.incarnation.clone());
        let reporter = members.iter().find(|member| member.node_id == answer.node_id);

        Some(Self {
            indexes: (committed.map_or(0, |known| known.index), in_force.index),
            incarnations: present.chain(removed).collect(),
            reporter: reporter.map(|member| member.incarnation.clone()),
            has_leader: answer.leader_id != 0,
            members,
        })
    }

    fn is_same_cluster(&self, other: &Self) -> bool {
        !self.incarnations.is_disjoint(&other.incarnations)
    }

    fn has_member(&self, incarnation: &str) -> bool {
        self.members.iter().any(|member| member.incarnation == incarnation)
    }
}

impl Learned {
    fn is_own(&self, reported: &Roster) -> bool {
        self.roster.as_ref().is_some_and(|own| own.is_same_cluster(reported))
    }

    /// Whether the node that last answered at the endpoint has been removed, or never was a member.
    fn excludes(&self, endpoint: &str) -> bool {
        match (self.last_seen.get(endpoint), &self.roster) {
            (Some(Some(incarnation)), Some(roster)) => !roster.has_member(incarnation),
            (Some(None), _) => true,
            _ => false,
        }
    }

    /// Whether another cluster at this given endpoint may take the place of the client's, which has no leader.
    fn may_succeed_at(&self, endpoint: &str) -> bool {
        if !self.excludes(endpoint) {
            return true;
        }
        let is_unrelated = match (self.last_member.get(endpoint), &self.roster) {
            // A restored cluster may have taken a member's address. That of a removed member is free for any other use.
            (Some(incarnation), Some(roster)) => !roster.has_member(incarnation),
            // Without a leader at any time, the client may have chosen what is left of a recovered cluster.
            _ => self.has_had_leader,
        };
        !is_unrelated && self.polls_without_leader >= GONE_AFTER_POLLS
    }

    /// The other cluster that most of the `given` endpoints report. Of equals, it is the first.
    fn successor(&self, given: &[String], reports: &[(&String, Roster)]) -> Option<Roster> {
        let candidates: Vec<&Roster> = given
            .iter()
            .filter(|given| self.may_succeed_at(given))
            .filter_map(|given| reports.iter().find(|(endpoint, _)| *endpoint == given))
            .map(|(_, roster)| roster)
            .filter(|roster| !self.is_own(roster))
            .collect();
        let votes = |roster: &Roster| candidates.iter().filter(|other| other.is_same_cluster(roster)).count();
        candidates.iter().copied().min_by_key(|roster| Reverse(votes(roster))).cloned()
    }

    /// The `given` endpoints, followed by the members' other ones, each once.
    fn all_endpoints(&self, given: &[String]) -> Vec<String> {
        let mut endpoints = given.to_vec();
        for member in self.roster.iter().flat_map(|roster| &roster.members) {
            if !endpoints.contains(&member.client_endpoint) {
                endpoints.push(member.client_endpoint.clone());
            }
        }
        endpoints
    }
}

impl Members {
    pub(in crate::client) fn new(given: Vec<String>) -> Self {
        Self { given, learned: OnceLock::new() }
    }

    pub(in crate::client) fn start_following(&self) {
        self.learned.get_or_init(Mutex::default);
    }

    fn learned(&self) -> Option<MutexGuard<'_, Learned>> {
        self.learned.get().map(lock)
    }

    fn is_given(&self, endpoint: &str) -> bool {
        self.given.iter().any(|given| given == endpoint)
    }

    /// The endpoints for a call that begins now. The list is empty only if none was given.
    pub(in crate::client) fn for_calls(&self) -> Cow<'_, [String]> {
        let Some(learned) = self.learned() else {
            return Cow::Borrowed(&self.given);
        };

        let mut endpoints = learned.all_endpoints(&self.given);
        // A learned endpoint counts once a member has answered there, since the client may have no route to it.
        endpoints.retain(|endpoint| {
            !learned.excludes(endpoint) && (self.is_given(endpoint) || learned.last_seen.contains_key(endpoint))
        });
        if !learned.answering.is_empty() {
            endpoints.retain(|endpoint| learned.answering.contains(endpoint));
        }

        let has_failed = learned.last_failure.is_some_and(|time| time.elapsed() < FALLBACK_FOR);
        if !has_failed && endpoints.iter().any(|endpoint| self.is_given(endpoint)) {
            endpoints.retain(|endpoint| self.is_given(endpoint));
        }

        if endpoints.is_empty() {
            // The given endpoints are all excluded, so the call gets an error that says so.
            return Cow::Borrowed(&self.given);
        }
        Cow::Owned(endpoints)
    }

    /// The endpoints to poll: the given ones, and whatever the members advertise.
    pub(in crate::client) fn for_polls(&self) -> Vec<String> {
        match self.learned() {
            Some(learned) => learned.all_endpoints(&self.given),
            None => self.given.clone(),
        }
    }

    /// Whether calls must stay away from the endpoint until a member answers there.
    pub(in crate::client) fn excludes(&self, endpoint: &str) -> bool {
        self.learned().is_some_and(|learned| learned.excludes(endpoint))
    }

    /// Whether each connection to the endpoint has to show that it leads to the client's cluster.
    pub(in crate::client) fn needs_check(&self, endpoint: &str) -> bool {
        self.learned.get().is_some() && !self.is_given(endpoint)
    }

    /// Whether the answer comes from the client's cluster. Before the first poll, only a hint leads to an endpoint that
    /// was not given, and it is trusted as any client trusts it.
    pub(in crate::client) fn recognises(&self, answer: &MembershipResponse) -> bool {
        self.learned().is_none_or(|learned| {
            learned.roster.is_none() || Roster::of(answer).is_some_and(|reported| learned.is_own(&reported))
        })
    }

    /// Notes that an endpoint has failed a call, so that the next calls may go to the learned ones.
    pub(in crate::client) fn note_failure(&self) {
        if let Some(mut learned) = self.learned() {
            learned.last_failure = Some(Instant::now());
        }
    }

    /// Takes in the answers to one poll, each with its endpoint.
    pub(in crate::client) fn update(&self, answers: &[(String, MembershipResponse)]) {
        let Some(mut learned) = self.learned() else {
            return;
        };
        let reports: Vec<(&String, Roster)> =
            answers.iter().filter_map(|(endpoint, answer)| Some((endpoint, Roster::of(answer)?))).collect();

        // The given endpoints say which cluster is meant: at the start, and again after a restore. They cannot take the
        // client away from a cluster that works, and neither can an address that this cluster has given up.
        let works = reports.iter().any(|(_, roster)| roster.has_leader && learned.is_own(roster));
        if works {
            learned.has_had_leader = true;
            learned.polls_without_leader = 0;
        } else if let Some(roster) = learned.successor(&self.given, &reports) {
            *learned = Learned {
                has_had_leader: roster.has_leader,
                roster: Some(roster),
                last_failure: learned.last_failure,
                ..Learned::default()
            };
        } else {
            learned.polls_without_leader = learned.polls_without_leader.saturating_add(1);
        }

        for (_, reported) in &reports {
            // A removed or cut-off node goes on reporting the members that it knew.
            let is_newer = learned
                .roster
                .as_ref()
                .is_some_and(|own| own.is_same_cluster(reported) && own.indexes < reported.indexes);
            if is_newer {
                learned.roster = Some(reported.clone());
            }
        }

        let endpoints = learned.all_endpoints(&self.given);
        learned.answering.clear();
        for (endpoint, reported) in reports {
            let is_own = learned.is_own(&reported);
            let member = reported.reporter.filter(|_| is_own);
            if let Some(member) = member.as_ref().filter(|_| self.is_given(endpoint)) {
                learned.last_member.insert(endpoint.clone(), member.clone());
            }
            learned.last_seen.insert(endpoint.clone(), member);
            if !learned.excludes(endpoint) && endpoints.contains(endpoint) {
                learned.answering.insert(endpoint.clone());
            }
        }
        learned.last_seen.retain(|endpoint, _| endpoints.contains(endpoint));
    }
}
