//! The planner over a state machine, with log time that the tests set.

use prost::Message;

use super::*;
use crate::conveyor::tests::{Replica, pipeline};

const LOST_US: Micros = 30_000_000;

struct Leader {
    replica: Replica,
    planner: Planner,
}

impl Leader {
    fn new(replica: Replica) -> Self {
        let planner = Planner::new(replica.state(), LOST_US);
        Self { replica, planner }
    }

    fn plan(&mut self, keys: &[String]) -> Vec<RouterCommand> {
        self.planner.note(self.replica.state(), keys);
        self.planner.check_heartbeats(self.replica.state());
        self.planner.plan(self.replica.state())
    }

    /// Applies the plan, and returns the number of its commands.
    fn act(&mut self, keys: &[String]) -> usize {
        let commands = self.plan(keys);
        for command in &commands {
            self.replica.apply(command.clone());
        }
        commands.len()
    }

    fn register(&mut self, id: &str, services: &[&str]) {
        self.replica.apply(RouterCommand::RegisterSidecar {
            sidecar_id: id.into(),
            endpoint: format!("{id}:1"),
            services: services.iter().copied().map(Into::into).collect(),
            pod_name: String::new(),
            namespace: String::new(),
            lease_ms: SIDECAR_LEASE_MS,
        });
        self.act(&[format!("/sidecars/{id}")]);
    }

    /// Returns the changed key, of which the planner has not heard yet.
    fn create(&mut self, id: &str, stages: &[&str]) -> [String; 1] {
        self.replica.apply(RouterCommand::CreatePipeline {
            pipeline_id: id.into(),
            name: String::new(),
            config: pipeline(id, stages).encode_to_vec(),
        });
        let pipeline_id = id.into();
        self.replica
            .apply(RouterCommand::EnablePipeline { pipeline_id });
        [format!("/pipelines/{id}")]
    }

    /// Lets time pass, in which these sidecars send a heartbeat each second. Returns the number of commands.
    fn wait(&mut self, seconds: u64, alive: &[&str]) -> usize {
        let second = |_| {
            self.replica.seconds += 1;
            for id in alive {
                self.replica.apply(RouterCommand::UpdateSidecarHeartbeat {
                    sidecar_id: (*id).into(),
                    timestamp: 0,
                    health: BTreeMap::new(),
                });
            }
            self.act(&[])
        };
        (0..seconds).map(second).sum()
    }

    fn runners(&self, pipeline: &str) -> String {
        let all = BTreeMap::from_iter(runners(self.replica.state(), pipeline));
        let all = all
            .iter()
            .map(|(stage, runner)| format!("{stage}:{runner}"));
        all.collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn a_silent_sidecar_keeps_only_the_stages_that_no_other_can_run() {
    let mut leader = Leader::new(Replica::default());
    leader.register("a", &["mask", "read"]);
    leader.register("b", &["mask"]);
    let key = leader.create("p", &["read", "mask"]);
    leader.act(&key);
    leader.wait(30, &["b"]);
    assert_eq!(leader.runners("p"), "mask:a read:a");
    leader.wait(1, &["b"]);
    assert_eq!(leader.runners("p"), "mask:b read:a");
    leader.register("c", &["read"]);
    assert_eq!(leader.runners("p"), "mask:b read:c");
    assert_eq!(
        leader.wait(60, &["a", "b", "c"]),
        0,
        "its return moves nothing"
    );
    leader.wait(31, &["a", "b"]);
    assert_eq!(leader.runners("p"), "mask:b read:a");
}

#[test]
fn a_new_leader_moves_nothing_and_counts_the_pipelines_of_each_sidecar() {
    let mut leader = Leader::new(Replica::default());
    leader.register("a", &["mask"]);
    leader.register("b", &["mask"]);
    leader.register("z", &["read"]);
    let key = leader.create("q", &["read", "mask"]);
    leader.act(&key);
    leader.create("p", &["mask"]);
    let mut next = Leader::new(leader.replica);
    assert_eq!(next.act(&["/sidecars/a".into()]), 1);
    assert_eq!(next.runners("q"), "mask:a read:z");
    assert_eq!(next.runners("p"), "mask:b");
}

#[test]
fn an_assignment_that_came_after_the_deletion_is_revoked_also_by_the_next_leader() {
    let mut leader = Leader::new(Replica::default());
    leader.register("a", &["mask"]);
    let key = leader.create("p", &["mask", "write"]);
    let late = leader.plan(&key).remove(0);
    let pipeline_id = "p".into();
    leader
        .replica
        .apply(RouterCommand::DeletePipeline { pipeline_id });
    leader.replica.apply(late);
    let revoke = || RouterCommand::revoke_pipeline("p", "a");
    assert_eq!(leader.plan(&key), [revoke()]);
    assert!(leader.planner.waiting.is_empty() && leader.planner.stages.is_empty());
    leader.planner.failed(revoke());
    assert_eq!(leader.plan(&[]), [revoke()]);
    assert_eq!(Leader::new(leader.replica).plan(&[]), [revoke()]);
}

#[test]
fn a_waiting_pipeline_gets_the_room_that_another_leaves_on_a_full_sidecar() {
    let mut leader = Leader::new(Replica::default());
    leader.register("a", &["mask"]);
    let most = crate::router::limits::MAX_ASSIGNMENTS;
    let keys = (0..most + 2).flat_map(|nth| leader.create(&format!("p{nth:04}"), &["mask"]));
    let keys: Vec<_> = keys.collect();
    assert_eq!(leader.act(&keys), most);
    for nth in 0..2 {
        let pipeline_id = format!("p{nth:04}");
        leader
            .replica
            .apply(RouterCommand::DisablePipeline { pipeline_id });
        leader.act(&keys[nth..=nth]);
        leader.act(&[]);
        assert_eq!(leader.runners(&format!("p{:04}", most + nth)), "mask:a");
    }
}
