//! Tasks that propose commands and remember the outcomes.

use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::node::PipelineTicket;
use conveyor_raft::{Certainty, LogIndex, ProposeError, ProposeOptions};

use super::site::{Draw, Site, ends};

/// What a caller knows of a command in the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The command was applied, as this entry.
    Applied(LogIndex),
    /// The command was applied; the index was not told.
    AppliedSomewhere,
    NotApplied,
    Unknown,
}

impl From<&Result<LogIndex, ProposeError>> for Fate {
    fn from(answer: &Result<LogIndex, ProposeError>) -> Self {
        match answer {
            Ok(index) => Self::Applied(*index),
            Err(error) => error.certainty().into(),
        }
    }
}

impl From<Certainty> for Fate {
    fn from(certainty: Certainty) -> Self {
        match certainty {
            Certainty::Applied => Self::AppliedSomewhere,
            Certainty::NotApplied => Self::NotApplied,
            Certainty::Unknown => Self::Unknown,
        }
    }
}

/// Commands in the order in which they were submitted. `ordered`: none may follow one that is missing.
#[derive(Default)]
pub(crate) struct Told {
    pub(crate) ordered: bool,
    pub(crate) commands: Vec<(u64, Fate)>,
}

/// Numbers that no other task uses.
pub(crate) struct Numbers(u64);

impl Numbers {
    pub(crate) fn new(task: u64) -> Self {
        Self(task << 32)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 += 1;
        self.0
    }
}

fn options(draw: &mut Draw) -> ProposeOptions {
    let short = draw.one_in(8);
    ProposeOptions { deadline: short.then(|| draw.time(Duration::from_millis(10))), forward: draw.one_in(2) }
}

/// One command after the other; some calls are dropped before they end.
pub(crate) async fn propose(site: Arc<Site>, mut draw: Draw, mut numbers: Numbers) -> Vec<Told> {
    let mut told = Told::default();
    while !site.is_over() {
        let node = site.leader(&mut draw).await;
        let (number, options) = (numbers.next(), options(&mut draw));
        let call = ends("a proposal", node.propose_with(number, options));
        let answer = if draw.one_in(6) {
            tokio::time::timeout(draw.time(Duration::from_millis(4)), call).await
        } else {
            Ok(call.await)
        };
        let fate = answer.as_ref().map_or(Fate::Unknown, Fate::from);
        if let Fate::Applied(index) = fate {
            site.acknowledge(index);
            let seen = node.applied().id.index;
            // Another node may have answered a command that was passed on.
            assert!(options.forward || seen >= index, "{seen} is before {index}");
        }
        told.commands.push((number, fate));
        draw.pause().await;
    }
    vec![told]
}

/// Many commands under way, in order.
pub(crate) async fn pipelines(site: Arc<Site>, mut draw: Draw, mut numbers: Numbers) -> Vec<Told> {
    let mut all = Vec::new();
    while !site.is_over() {
        let node = site.leader(&mut draw).await;
        let (pipeline, mut outcomes) = node.pipeline();
        drop(node);
        let options = ProposeOptions { forward: draw.one_in(2), deadline: None };
        let mut told = Told { ordered: true, commands: Vec::new() };
        for _ in 0..1 + draw.below(100) {
            if site.is_over() {
                break;
            }
            let ticket = numbers.next();
            let place = PipelineTicket { ticket, ..PipelineTicket::default() };
            if draw.one_in(2) {
                ends("room", pipeline.submit_when_room(place, &ticket, options)).await
            } else {
                pipeline.submit(place, &ticket, options)
            }
            told.commands.push((ticket, Fate::Unknown));
            draw.pause().await;
        }
        drop(pipeline);
        let mut answers = Vec::new();
        if !draw.one_in(5) {
            while ends("a pipeline", outcomes.receive(&mut answers, 10)).await > 0 {}
            assert_eq!(answers.len(), told.commands.len(), "one outcome for each");
        }
        for (ticket, answer) in answers {
            let nth = told.commands.binary_search_by_key(&ticket, |command| command.0);
            let fate = &mut told.commands[nth.expect("submitted")].1;
            assert_eq!(*fate, Fate::Unknown, "{ticket} is answered twice");
            *fate = Fate::from(&answer);
            if let Fate::Applied(index) = fate {
                site.acknowledge(*index);
            }
        }
        all.push(told);
    }
    all
}

/// Commands that are sent again until their outcome is known, at any node.
pub(crate) async fn sessions(site: Arc<Site>, mut draw: Draw, mut numbers: Numbers) -> Vec<Told> {
    let mut told = Told::default();
    while !site.is_over() {
        let node = site.leader(&mut draw).await;
        let Ok(mut session) = ends("a session", node.session()).await else {
            draw.pause().await;
            continue;
        };
        drop(node);
        for _ in 0..draw.below(20) {
            let (number, seq) = (numbers.next(), session.next());
            let mut fate = Fate::NotApplied;
            for _ in 0..100 {
                let options = ProposeOptions { deadline: Some(Duration::from_millis(200)), forward: true };
                let call = session.propose_with(number, options);
                fate = match ends("a command of a session", call).await {
                    Ok(index) => {
                        site.acknowledge(index);
                        Fate::Applied(index)
                    }
                    // An earlier try may have been applied.
                    Err(error) if fate == Fate::Unknown => match error.certainty {
                        Certainty::Applied => Fate::AppliedSomewhere,
                        Certainty::NotApplied | Certainty::Unknown => Fate::Unknown,
                    },
                    Err(error) => error.certainty.into(),
                };
                let known = matches!(fate, Fate::Applied(_) | Fate::AppliedSomewhere);
                if known || site.is_over() {
                    break;
                }
                // Held while it waits, a handle would keep its node from closing.
                let id = session.id();
                drop(session);
                draw.pause().await;
                session = site.leader(&mut draw).await.resume_session(id, seq);
            }
            told.commands.push((number, fate));
            if site.is_over() {
                break;
            }
        }
    }
    vec![told]
}
