//! Members of a group join, leave, crash and are replaced, their answers are lost, the parallelism changes and leaders
//! are lost. After every step, a registered member believes only in partitions that it owns, so no two share one.
//!
//! The protocol has no acknowledgement. As in the manual, a stream that loses a message carries no further heartbeat.

use std::collections::BTreeSet;

use super::world::World;
use crate::conveyor::description::WEIGHT_LABEL;
use crate::conveyor::partitions::held;
use crate::conveyor::scheduler::spread_command;
use crate::conveyor::tests::pipeline;
use crate::conveyor::told::Told;
use crate::proto::conveyor_etl::registry::router_command::Command;
use crate::router::{REGISTRATION_LABEL, RouterCommand};
use crate::sim::Random;

const GROUP: &str = "g";

#[derive(Debug, Default)]
struct Pod {
    id: String,
    registration: String,
    /// The partitions that it reads.
    reads: BTreeSet<u32>,
    /// The router's side of its stream.
    stream: Option<Told>,
}

struct Run {
    world: World,
    random: Random,
    pods: Vec<Pod>,
    parallelism: u32,
    committed: BTreeSet<u32>,
}

impl Run {
    fn new(seed: u64) -> Self {
        Self {
            world: World::new(),
            random: Random::named(seed, "members", 0),
            pods: Vec::new(),
            parallelism: 0,
            committed: BTreeSet::new(),
        }
    }

    fn set_parallelism(&mut self) {
        let mut config = pipeline("p", &["mask"]);
        self.parallelism = 1 + self.random.below(9) as u32;
        config.stages[0].parallelism = self.parallelism;
        self.world.put(&config);
    }

    /// Starts a pod, perhaps beside an earlier one with the same id.
    fn start(&mut self) {
        let id = format!("mask-{}", self.random.below(4));
        let registration = self.world.state().index().to_string();
        let mut register = RouterCommand::register_service(&*id, "transform", "m:1");
        if let RouterCommand::RegisterService { labels, .. } = &mut register {
            labels.insert(WEIGHT_LABEL.into(), "100".into());
            labels.insert(REGISTRATION_LABEL.into(), registration.clone());
        }
        self.world.apply(register);
        self.pods.push(Pod { id, registration, ..Pod::default() });
        self.join(self.pods.len() - 1);
    }

    fn join(&mut self, nth: usize) {
        let pod = &mut self.pods[nth];
        self.world.apply(RouterCommand::EnterGroup {
            service_id: pod.id.clone(),
            group_id: GROUP.into(),
            stage_id: "mask".into(),
        });
        self.world.schedule(None);
        let state = self.world.state();
        pod.reads = BTreeSet::from_iter(held(state, &state.groups[GROUP], &pod.id));
    }

    fn is_registered(&self, pod: &Pod) -> bool {
        self.world.state().has_registration(&pod.id, &pod.registration)
    }

    fn heartbeat(&mut self, nth: usize, is_lost: bool) -> Result<(), String> {
        let pod = &mut self.pods[nth];
        let told = pod.stream.get_or_insert_default();
        told.set_registration(&pod.id, pod.registration.clone());

        let is_level3 = self.world.state().coordination.uses_level3;
        let is_acknowledged = if is_level3 {
            self.world.apply(told.renewal(&pod.id, None))
        } else {
            let (service_id, health) = (pod.id.clone(), None);
            told.is_registered(self.world.state(), &pod.id)
                && self.world.apply(RouterCommand::RenewService { service_id, health })
        };

        if is_acknowledged != self.is_registered(&self.pods[nth]) {
            return Err(format!("{:?} got the wrong answer", self.pods[nth]));
        }
        if is_acknowledged || is_lost {
            self.tell(nth, is_lost);
        } else {
            self.pods.remove(nth);
        }
        Ok(())
    }

    /// Sends a pod what has changed, in an answer or between two.
    fn tell(&mut self, nth: usize, is_lost: bool) {
        let pod = &mut self.pods[nth];
        pod.stream.take_if(|_| is_lost);
        let Some(told) = &mut pod.stream else {
            return;
        };
        for command in told.changes(self.world.state(), &pod.id) {
            match command {
                Command::Assign(own) => pod.reads.extend(own.partitions),
                Command::Revoke(lost) => pod.reads.retain(|partition| !lost.partitions.contains(partition)),
                other => panic!("{other:?}"),
            }
        }
        told.mark_sent();
    }

    fn disturb(&mut self, loses_answers: bool) {
        if self.pods.is_empty() {
            return self.start();
        }

        let nth = self.random.below(self.pods.len() as u64) as usize;
        let (service_id, group_id) = (self.pods[nth].id.clone(), GROUP.to_owned());
        let is_registered = self.is_registered(&self.pods[nth]);
        match self.random.below(30) {
            0..=2 => self.start(),
            3 => drop(self.pods.remove(nth)),
            4 => {
                let registration_id = self.pods.remove(nth).registration;
                self.world.apply(RouterCommand::EndRegistration { service_id, registration_id });
            }
            5 if is_registered => {
                self.world.apply(RouterCommand::LeaveGroup { service_id, group_id });
                self.world.schedule(None);
                self.join(nth);
            }
            6..=7 if is_registered => self.join(nth),
            8 => self.set_parallelism(),
            9 if is_registered => {
                if let Some(&partition) = self.pods[nth].reads.first() {
                    let (source_id, offset) = ("orders".into(), self.world.second);
                    self.world.apply(RouterCommand::CommitPartitionOffset { group_id, source_id, partition, offset });
                    self.committed.insert(partition);
                }
            }
            10..=12 => self.tell(nth, loses_answers),
            13..=20 => self.tell(nth, false),
            _ => {}
        }

        let cut = (self.random.below(30) == 0).then_some(0);
        self.world.schedule(cut);
    }

    fn check(&self) -> Result<(), String> {
        for pod in self.pods.iter().filter(|pod| self.is_registered(pod)) {
            for &partition in &pod.reads {
                let owner = self.world.state().partition_owner(GROUP, partition);
                if owner.is_none_or(|owner| owner.as_str() != pod.id) {
                    return Err(format!("{} still reads partition {partition} of {owner:?}", pod.id));
                }
            }
        }
        Ok(())
    }

    fn second(&mut self, loses_answers: bool) -> Result<(), String> {
        let services = self.world.state().services.keys().map(String::from).collect();
        self.world.apply(RouterCommand::ExpireLeases { sidecars: Vec::new(), services });
        self.world.tick();
        self.check()?;
        for nth in (0..self.pods.len()).rev() {
            if (self.world.second + nth as u64).is_multiple_of(5) {
                let is_lost = loses_answers && self.random.below(3) == 0;
                self.heartbeat(nth, is_lost)?;
            }
        }
        self.check()
    }

    /// After a calm minute the members share exactly the partitions of the stage and those with offsets, evenly.
    fn settle(&mut self) -> Result<(), String> {
        self.start();
        (0..60).try_for_each(|_| self.second(false))?;
        let commands = self.world.commands;
        (0..5).try_for_each(|_| self.second(false))?;
        assert_eq!(self.world.commands, commands, "it goes on moving");
        let read: BTreeSet<u32> = self.pods.iter().flat_map(|pod| pod.reads.clone()).collect();
        let share = read.len() / self.pods.len();
        assert!(self.pods.iter().all(|pod| (share..=share + 1).contains(&pod.reads.len())), "{:?}", self.pods);
        let wanted: BTreeSet<u32> = (0..self.parallelism).chain(self.committed.clone()).collect();
        if read == wanted || (!self.world.state().coordination.uses_level3 && read.is_superset(&wanted)) {
            Ok(())
        } else {
            Err(format!("the members read {read:?} in place of {wanted:?}"))
        }
    }
}

/// Runs for 200 s. The cluster rises to feature level 3, and answers begin to get lost, at the given seconds.
fn run(seed: u64, level3_at: u64, losses_at: u64) -> Result<(), String> {
    let mut run = Run::new(seed);
    run.set_parallelism();
    for second in 0..200 {
        if second == level3_at {
            run.world.apply(RouterCommand::UseLevel3 {});
        }
        run.disturb(second >= losses_at);
        run.check()?;
        run.second(second >= losses_at)?;
    }
    run.settle()
}

#[test]
fn a_partition_moves_only_once_its_owner_is_told_gone_or_unregistered() {
    let seeds = std::env::var("CONVEYOR_SCHEDULER_SEEDS").map_or(12, |count| count.parse().expect("a number"));
    for seed in 0..seeds {
        let upgrade = seed % 2 * 80;
        assert_eq!(run(seed, upgrade, upgrade), Ok(()), "seed {seed}");
    }
}

#[test]
fn feature_level_2_keeps_owners_apart_only_while_no_answer_is_lost() {
    for seed in 0..4 {
        assert_eq!(run(seed, u64::MAX, u64::MAX), Ok(()), "seed {seed}");
    }
    let faults: Vec<_> = (0..12).filter_map(|seed| run(seed, u64::MAX, 0).err()).collect();
    println!("{faults:#?}");
    assert!(faults.iter().any(|fault| fault.contains("still reads")));
}

#[test]
fn a_new_partition_waits_for_a_slow_first_offset_but_not_for_ever() {
    let mut run = Run::new(0);
    run.world.apply(RouterCommand::UseLevel3 {});
    run.start();
    let state = run.world.state();
    let add = spread_command(state, &state.groups[GROUP], &BTreeSet::from([0, 9]));
    assert!(run.world.apply(add));
    for (seconds, expected) in [(20, vec![0, 9]), (20, vec![0])] {
        assert_eq!((0..seconds).try_for_each(|_| run.second(false)), Ok(()));
        assert_eq!(run.pods[0].reads, BTreeSet::from_iter(expected));
    }
}
