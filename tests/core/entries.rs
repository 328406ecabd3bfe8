//! Entries as a script names them: `2`, `2:noop`, `2:x` or `2:{1,2,3}`.

use std::sync::Arc;

use conveyor_raft::core::{Configuration, MemberInfo};
use conveyor_raft::types::LogIndex;

use crate::disk::{Item, NOOP, payload_of};

/// The payload of an entry that a start state gives by its term alone.
const UNNAMED: u64 = 1;

/// The payload of a command is the bytes of its name.
pub(crate) fn payload(name: &str) -> Result<u64, String> {
    match name {
        "" => Ok(UNNAMED),
        "noop" => Ok(NOOP),
        _ if name.len() > 8 => Err(format!("{name} is longer than 8 bytes")),
        _ => Ok(name.bytes().fold(0, |all, byte| all << 8 | u64::from(byte))),
    }
}

pub(crate) fn listed(items: &[Item], configurations: &[(LogIndex, Arc<Configuration>)]) -> String {
    let text = |&Item { term, payload, .. }: &Item| {
        let mut all = configurations.iter();
        match (payload, all.find(|(_, configuration)| payload_of(configuration) == payload)) {
            (_, Some((_, configuration))) => format!("{term}:{}", members(configuration)),
            (UNNAMED, _) => term.to_string(),
            (NOOP, _) => format!("{term}:noop"),
            _ => {
                let name = String::from_utf8_lossy(&payload.to_be_bytes()).replace('\0', "");
                format!("{term}:{name}")
            }
        }
    };
    items.iter().map(text).collect::<Vec<_>>().join(" ")
}

pub(crate) fn members(it: &Configuration) -> String {
    let mut text = format!("{{{}}}", nodes(&it.incoming));
    if !it.outgoing.is_empty() {
        text = format!("{{{}}}->{text}", nodes(&it.outgoing));
    }
    if !it.learners.is_empty() {
        text += &format!("+{{{}}}", learners(it));
    }
    text
}

/// `4` learns, `5^` is to vote, `6^2` is to take the place of node 2.
fn learners(configuration: &Configuration) -> String {
    let learner = |member: &MemberInfo| {
        let promotions = &configuration.promotions;
        let promotion = promotions.iter().find(|promotion| promotion.learner == member.replica);
        let node = member.replica.node;
        match promotion.map(|promotion| promotion.replaces.node) {
            None => node.to_string(),
            Some(0) => format!("{node}^"),
            Some(old) => format!("{node}^{old}"),
        }
    };
    let learners = configuration.learners.iter().map(learner);
    learners.collect::<Vec<_>>().join(",")
}

fn nodes(members: &[MemberInfo]) -> String {
    let nodes = members.iter().map(|member| member.replica.node.to_string());
    nodes.collect::<Vec<_>>().join(",")
}
