//! The simulator's workload for Conveyor's router. This is a part of the module `sim`.

use super::workload::Workload;
use crate::router::{RouterCommand, RouterStateMachine};
use crate::types::random::Random;

/// Registrations for the router's state machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct RouterWorkload;

impl Workload for RouterWorkload {
    type Machine = RouterStateMachine;

    fn machine(&self) -> RouterStateMachine {
        RouterStateMachine::new()
    }

    fn proposes_by_itself(&self) -> bool {
        true
    }

    fn command(&self, id: u64, random: &mut Random) -> RouterCommand {
        // Few names, so that commands overwrite each other.
        let name = format!("mask-{}", random.below(20));
        let endpoint = format!("10.0.{}.{}:{}", id >> 24 & 255, id >> 16 & 255, id & 0xffff | 1);
        RouterCommand::register_service(name, format!("type-{id}"), endpoint)
    }
}
