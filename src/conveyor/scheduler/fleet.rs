//! Indexes the live sidecars by what they offer, with the best choice for new work first.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::matching::{Need, Offer};
use super::silence::Silent;
use crate::router::{Id, Runner};

/// How fit a live sidecar is for new work, the fittest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    Fresh,
    Overdue,
    Draining,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) standing: Standing,
    /// The number of pipelines for which the sidecar runs stages.
    pub(super) load: usize,
    pub(super) id: Id,
}

/// A sidecar that is neither lost nor displaced.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) endpoint: Id,
    pub(super) standing: Standing,
    /// Whether it has missed a heartbeat, which the standing of a draining sidecar does not show.
    pub(super) is_overdue: bool,
    /// The local endpoint of the service behind each key.
    pub(super) offers: BTreeMap<Offer, Id>,
}

/// The sidecars that can run a stage, as found by the first rule that finds any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Match {
    offers: Vec<Offer>,
    /// A draining sidecar counts only if there is no other.
    worst: Standing,
}

impl Match {
    /// The match of a stage that only silent sidecars run.
    pub(super) const NONE: Self = Self { offers: Vec::new(), worst: Standing::Fresh };
}

#[derive(Debug, Default)]
pub(super) struct Fleet {
    members: HashMap<Id, Member>,
    /// An overdue sidecar is both here and a member. A lost one is only here, and so gets no new work.
    silent: HashMap<Id, Silent>,
    loads: HashMap<Id, usize>,
    ranks: HashMap<Offer, BTreeSet<Rank>>,
}

impl Fleet {
    pub(super) fn member(&self, id: &str) -> Option<&Member> {
        self.members.get(id)
    }

    /// Whether a sidecar is a member that has missed no heartbeat.
    pub(super) fn is_heard(&self, id: &str) -> bool {
        self.members.get(id).is_some_and(|member| !member.is_overdue)
    }

    pub(super) fn silent(&self, id: &str) -> Option<&Silent> {
        self.silent.get(id)
    }

    /// Whether silence is all that speaks against a runner. Its services are not asked for, since their registrations
    /// may have expired for the same cause.
    pub(super) fn is_only_silent(&self, runner: &Runner) -> bool {
        let silent = self.silent(&runner.sidecar_id);
        silent.is_some_and(|silent| silent.endpoint == runner.endpoint)
    }

    pub(super) fn set_silent(&mut self, id: &Id, silent: Option<Silent>) {
        match silent {
            Some(silent) => self.silent.insert(id.clone(), silent),
            None => self.silent.remove(id),
        };
    }

    pub(super) fn rank(&self, id: &Id) -> Option<Rank> {
        Some(Rank {
            standing: self.members.get(id)?.standing,
            load: self.loads.get(id).copied().unwrap_or(0),
            id: id.clone(),
        })
    }

    /// Replaces a member, or with `None` removes a sidecar that is lost or gone.
    pub(super) fn set(&mut self, id: &Id, member: Option<Member>) {
        self.list(id, false);
        match member {
            Some(member) => self.members.insert(id.clone(), member),
            None => self.members.remove(id),
        };
        self.list(id, true);
    }

    pub(super) fn add_load(&mut self, id: &Id, change: isize) {
        self.list(id, false);
        let load = self.loads.remove(id).unwrap_or(0).saturating_add_signed(change);
        if load > 0 {
            self.loads.insert(id.clone(), load);
        }
        self.list(id, true);
    }

    fn list(&mut self, id: &Id, is_listed: bool) {
        let Some((rank, member)) = self.rank(id).zip(self.members.get(id)) else {
            return;
        };
        for offer in member.offers.keys() {
            if is_listed {
                self.ranks.entry(offer.clone()).or_default().insert(rank.clone());
            } else if let Some(ranks) = self.ranks.get_mut(offer)
                && ranks.remove(&rank)
                && ranks.is_empty()
            {
                self.ranks.remove(offer);
            }
        }
    }

    /// Returns the worst standing that counts under this key, or `None` if the key finds no sidecar.
    pub(super) fn supply(&self, offer: &Offer) -> Option<Standing> {
        let best = self.ranks.get(offer)?.first()?.standing;
        Some(best.max(Standing::Overdue))
    }

    pub(super) fn find(&self, need: &Need) -> Option<Match> {
        let found = need.0.iter().filter_map(|offers| {
            let worst = offers.iter().filter_map(|offer| self.supply(offer)).min()?;
            Some((worst, offers))
        });
        let (worst, offers) = found.min_by_key(|(worst, _)| *worst)?;
        let offers = offers.clone();
        Some(Match { offers, worst })
    }

    /// The sidecars of a stage, by their rank.
    pub(super) fn candidates<'a>(&'a self, found: &'a Match) -> impl Iterator<Item = &'a Rank> {
        let lists = found.offers.iter().filter_map(|offer| self.ranks.get(offer));
        let mut lists: Vec<_> = lists.map(|ranks| ranks.iter().peekable()).collect();
        let merged = std::iter::from_fn(move || {
            let heads = lists.iter_mut().filter_map(|list| Some((*list.peek()?, list)));
            heads.min_by_key(|(head, _)| *head)?.1.next()
        });
        merged.take_while(|rank| rank.standing <= found.worst)
    }

    /// The local endpoint by which a sidecar runs a stage, if it is one of its candidates.
    pub(super) fn endpoint(&self, id: &str, found: &Match) -> Option<&Id> {
        let member = self.members.get(id).filter(|member| member.standing <= found.worst)?;
        found.offers.iter().find_map(|offer| member.offers.get(offer))
    }

    /// Whether a sidecar can run a stage by any rule, although others may be preferred.
    pub(super) fn satisfies(&self, id: &str, need: &Need) -> bool {
        let member = self.members.get(id);
        member.is_some_and(|member| need.offers().any(|offer| member.offers.contains_key(offer)))
    }

    /// Returns the busiest fresh sidecar that ranks before `before` under a key, if another has two pipelines fewer.
    pub(super) fn overloaded(&self, offer: &Offer, before: Option<&Rank>) -> Option<Rank> {
        let ranks = self.ranks.get(offer)?;
        let overdue = Rank { standing: Standing::Overdue, load: 0, id: "".into() };
        let mut fresh = ranks.range(..before.unwrap_or(&overdue));
        let idlest = fresh.next()?;
        let busiest = fresh.next_back()?;
        (busiest.load >= idlest.load + 2).then(|| busiest.clone())
    }

    /// The sum of the loads under a key.
    pub(super) fn load(&self, offer: &Offer) -> usize {
        self.ranks.get(offer).into_iter().flatten().map(|rank| rank.load).sum()
    }
}
