//! Changes of members: `change 1 [expected=7] add 4 remove 2`.

use conveyor_raft::core::{Change, Input, MemberInfo};
use conveyor_raft::types::NodeId;

use crate::command::number;
use crate::world::replica;

fn info(node: NodeId) -> MemberInfo {
    MemberInfo { replica: replica(node), ..MemberInfo::default() }
}

/// All changes of one step.
pub(crate) fn input(words: &[&str]) -> Result<Input, String> {
    let (expected, mut rest) = match words {
        [first, rest @ ..] if first.starts_with("expected=") => {
            let index = number(first.trim_start_matches("expected="))?;
            (Some(index), rest)
        }
        all => (None, all),
    };
    let mut changes = Vec::new();
    while let [kind, node, after @ ..] = rest {
        let node = number(node)?;
        rest = after;
        changes.push(match *kind {
            "learn" => Change::AddLearner(info(node)),
            "add" => Change::AddVoter(info(node)),
            "promote" => Change::Promote(node),
            "demote" => Change::Demote(node),
            "remove" => Change::Remove(node),
            "replace" => {
                let (new, after) = rest.split_first().ok_or("replace: new node missing")?;
                rest = after;
                let new = info(number(new)?);
                Change::Replace { old: node, new }
            }
            kind => return Err(format!("unknown change {kind}")),
        });
    }
    match rest {
        [] => Ok(Input::Change { expected, changes }),
        [kind, ..] => Err(format!("{kind}: node missing")),
    }
}
