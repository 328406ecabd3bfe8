// Blocks of the manual, exactly as it has them.

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Seat(Option<String>);

impl SerdeStateMachine for Seat {
    type Command = (u64, String);
    type Response = bool;

    fn apply(&mut self, context: &ApplyContext, (term, guest): Self::Command) -> bool {
        if term == context.term {
            self.0 = Some(guest);
        }
        term == context.term
    }
}

async fn move_from_3_to_4(node: &RaftNode<Shop>) -> Result<(), conveyor_raft::MembersError> {
    let deadline = std::time::Duration::from_secs(60);
    node.set_voters([1, 2, 4], deadline).await?; // Node 3 becomes a learner.
    node.remove_member(3, deadline).await
}

async fn replace_dead_3_by_4(node: &RaftNode<Shop>) -> Result<(), conveyor_raft::MembersError> {
    let deadline = std::time::Duration::from_secs(60);
    node.remove_member(3, deadline).await?;
    node.set_voters([1, 2, 4], deadline).await
}

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Leases {
    deadlines: std::collections::BTreeMap<String, u64>,
    by_deadline: std::collections::BTreeSet<(u64, String)>,
    last_entry_us: u64,
}

#[derive(Clone, serde::Serialize, serde::Deserialize)]
enum Lease {
    Keep { name: String, seconds: u32 },
    Expire,
}

impl Leases {
    fn set(&mut self, key: String, deadline: u64, changes: &mut Changes) {
        let mut cause = Cause::Command;
        if let Some(old) = self.deadlines.insert(key.clone(), deadline) {
            self.by_deadline.remove(&(old, key.clone()));
            cause = Cause::Renewal; // Only watchers with `WatchOptions::renewals` receive these.
        }
        changes.put(cause, &key, |out| out.extend(deadline.to_le_bytes()));
        self.by_deadline.insert((deadline, key));
    }
}

impl SerdeStateMachine for Leases {
    type Command = Lease;
    type Response = ();
    const TELLS_CHANGES: bool = true;

    fn apply(&mut self, at: &ApplyContext, command: Lease) {
        self.apply_and_tell(at, command, &mut Changes::disabled())
    }

    fn apply_and_tell(&mut self, at: &ApplyContext, command: Lease, changes: &mut Changes) {
        self.last_entry_us = at.time_us;
        match command {
            Lease::Keep { name, seconds } => {
                self.set(format!("/{name}"), at.time_us + u64::from(seconds) * 1_000_000, changes)
            }
            Lease::Expire => {
                while self.due(at.time_us).is_some() && let Some((_, key)) = self.by_deadline.pop_first() {
                    self.deadlines.remove(&key);
                    changes.delete(Cause::Expired, key);
                }
            }
        }
    }

    fn due(&self, time_us: u64) -> Option<Lease> {
        (self.by_deadline.first()?.0 <= time_us).then_some(Lease::Expire)
    }

    fn begin_term(&mut self, at: &ApplyContext, changes: &mut Changes) {
        let last = std::mem::replace(&mut self.last_entry_us, at.time_us);
        // A seeded state has seen no entry, so its deadlines stand.
        let gap = if last == 0 { 0 } else { at.time_us.saturating_sub(last) };
        for (key, deadline) in self.deadlines.clone() {
            self.set(key, deadline + gap, changes);
        }
    }

    fn scan(&self, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
        let from = after.map_or(Bound::Included(prefix), Bound::Excluded);
        for (key, deadline) in self.deadlines.range::<str, _>((from, Bound::Unbounded)) {
            if !key.starts_with(prefix) || !visit(key, &mut |out| out.extend(deadline.to_le_bytes())) {
                break;
            }
        }
    }
}

#[test]
fn the_leases_keep_the_rules() -> Result<(), conveyor_raft::testing::Violation> {
    let commands = [("a", 10), ("b", 60), ("a", 30)].map(|(name, seconds)| Lease::Keep { name: name.into(), seconds });
    conveyor_raft::testing::check_state_machine(InMemory::<Leases>::default, commands, |state| state.deadlines.clone())
}

#[tokio::test]
async fn a_lease_of_an_hour_expires() -> Result<(), conveyor_raft::ProposeError> {
    let cluster = conveyor_raft::testing::TestCluster::start(1, |_| InMemory::<Leases>::default()).await;
    cluster.propose(Lease::Keep { name: "a".into(), seconds: 3600 }).await?;
    cluster.advance_time(std::time::Duration::from_secs(3600)).await;
    assert!(cluster.node(1).state().await.deadlines.is_empty());
    Ok(())
}
