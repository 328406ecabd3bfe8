//! The commands, one a line.
//!
//! ```text
//! Start states, before anything else:
//! cluster N                      N nodes that hold entry 1, the configuration, in term 2
//! cluster N blank                N nodes without a configuration
//! cluster N append=K             an append carries at most K entries
//! node 1 log=1,1:x,2 term=3 vote=2   terms of the log (a payload after a colon), term and vote
//! node 1 log=1:{1,2,3},2:{1,2,3}->{1,2,4}   configurations as entries; the second one is joint
//! node 1 voters=1,2,3            the configuration in entry 1
//! node 4 blank                   this node has no configuration
//!
//! Nodes and disks:
//! connect                        starts all nodes that are down and connects all
//! connect 1 2, disconnect 1 2    new streams between two nodes, with the next epoch; their end
//! crash 2, restart 2             a power cut, which also loses what is on its way to the node
//! disk 2 manual                  writes wait for `persist` (`automatic`: durable at once; `all`: every node)
//! persist 2, persist 2 w5        all writes of a node are durable; this one and those before it
//!
//! Time, in ms (election timeouts are 1000 to 2000, heartbeats are due every 100):
//! campaign 1                     node 1's election timer fires
//! elect 1                        the same, and pre-votes and votes are delivered; prints only changes
//! tick 1, tick 1 250             node 1's next timer fires; the clock moves on, and node 1 gets a tick
//! wait 250                       the clock moves on, and no timer fires
//! run 250                        timers fire when due, messages arrive at once; prints only changes
//!
//! Requests and messages:
//! propose 1 x y                  clients propose at the leader
//! read 1 7                       a read at node 1; 7 is the number of the attempt
//! transfer 1, transfer 1 2       node 1 transfers leadership, to node 2 or one that it chooses
//! change 1 [expected=7] add 4 remove 2   changes in one step, if the configuration is that at index 7:
//!                                learn N, add N, promote N, demote N, remove N, replace OLD NEW
//! deliver 1->2 [KIND] [drop|duplicate]   the oldest message of a link (see `deliver`)
//! deliver 1<->2, deliver all     everything, until both, or all, are silent
//! cut 1->2, cut 1<->2, cut 3     links, or all links of a node, lose what is on them; `heal` ends that
//!
//! Output:
//! status [2]                     role, term, vote, leader, last entry, commit and durable index
//! log [2]                        the entries, a bar after what is committed; the disk, where it differs
//! links                          what is on its way, oldest first
//! ```

use std::sync::Arc;

use conveyor_raft::core::{Configuration, Input, MemberInfo, RaftRole};
use conveyor_raft::types::{Micros, NodeId, Term};

use crate::disk::{Image, payload_of};
use crate::entries::{listed, payload};
use crate::show;
use crate::world::{MS, T_MAX, World, replica};

type Done = Result<(), String>;

/// A script that runs: the world, and the start states before it begins.
#[derive(Default)]
pub(crate) struct Interpreter {
    pub(crate) world: Option<World>,
    images: Vec<Image>,
    max_append: usize,
}

impl Interpreter {
    /// Runs one line and returns what it prints.
    pub(crate) fn run(&mut self, line: &str) -> Result<Vec<String>, String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["cluster", ref rest @ ..] => self.cluster(rest)?,
            ["node", node, ref rest @ ..] => self.image(number(node)?, rest)?,
            _ => {
                self.begin()?;
                let world = self.world.as_mut().ok_or("say `cluster N` first")?;
                command(world, &words)?;
            }
        }
        let said = self.world.as_mut().map(|world| std::mem::take(&mut world.said));
        Ok(said.unwrap_or_default())
    }

    fn begin(&mut self) -> Done {
        if !self.images.is_empty() {
            let images = std::mem::take(&mut self.images);
            self.world = Some(World::new(images, self.max_append));
        }
        Ok(())
    }

    /// `cluster N [blank] [append=ENTRIES]`: everything anew.
    fn cluster(&mut self, words: &[&str]) -> Done {
        let (count, options) = words.split_first().ok_or("how many nodes?")?;
        let count = number(count)?;
        if !(1..=9).contains(&count) {
            return Err("a cluster has 1 to 9 nodes".to_owned());
        }
        let all: Vec<NodeId> = (1..=count).collect();
        let mut image = founded(&all);
        self.max_append = 1_000;
        for option in options {
            match option.split_once('=') {
                None if *option == "blank" => image = Image::default(),
                Some(("append", entries)) => self.max_append = number(entries)? as usize,
                _ => return Err(format!("unknown option {option}")),
            }
        }
        self.world = None;
        self.images = vec![image; count as usize];
        Ok(())
    }

    /// `node N blank`, or `node N [voters=1,2] [log=1,1:x,2:{1,2}->{1,2,3}] [term=T] [vote=N]`, before the start.
    fn image(&mut self, node: NodeId, options: &[&str]) -> Done {
        let image = node.checked_sub(1);
        let image = image.and_then(|at| self.images.get_mut(at as usize));
        let image = image.ok_or("start states stand between `cluster` and the first command")?;
        if options == ["blank"] {
            *image = Image::default();
            return Ok(());
        }
        let first = image.configurations.first().map(|placed| Arc::clone(&placed.1));
        let mut first = first.ok_or("blank nodes have no start state")?;
        for option in options {
            let (key, value) = option.split_once('=').ok_or_else(|| format!("{option} is no key=value"))?;
            match key {
                "voters" => {
                    first = configuration(value)?;
                    log(image, "1", &first)?;
                }
                "log" => log(image, value, &first)?,
                "term" => image.hard.term = number(value)?,
                "vote" => image.hard.voted_for = replica(number(value)?),
                _ => return Err(format!("unknown option {key}")),
            }
        }
        let highest = image.items.last().map_or(0, |entry| entry.term);
        image.hard.term = image.hard.term.max(highest);
        Ok(())
    }
}

fn founded(voters: &[NodeId]) -> Image {
    let configuration = Configuration { incoming: members(voters), feature_level: 1, ..Configuration::default() };
    let mut image = Image { genesis: replica(1).incarnation, ..Image::default() };
    image.hard.term = 2;
    push_configuration(&mut image, 1, Arc::new(configuration));
    image
}

fn push_configuration(image: &mut Image, term: Term, configuration: Arc<Configuration>) {
    image.push(term, payload_of(&configuration));
    image.configurations.push((image.last(), configuration));
}

fn members(nodes: &[NodeId]) -> Vec<MemberInfo> {
    let member = |node: &NodeId| MemberInfo { replica: replica(*node), ..MemberInfo::default() };
    nodes.iter().map(member).collect()
}

/// `{1,2,3}`, or joint, the old voters first: `{1,2,3}->{1,2,4}`.
fn configuration(text: &str) -> Result<Arc<Configuration>, String> {
    let set = |text: &str| -> Result<Vec<MemberInfo>, String> {
        let inner = text.trim_start_matches('{').trim_end_matches('}');
        let nodes: Result<Vec<_>, _> = inner.split(',').map(number).collect();
        Ok(members(&nodes?))
    };
    let (outgoing, incoming) = match text.split_once("->") {
        Some((old, new)) => (set(old)?, set(new)?),
        None => (Vec::new(), set(text)?),
    };
    Ok(Arc::new(Configuration { incoming, outgoing, feature_level: 1, ..Configuration::default() }))
}

/// Entries by term, `1:x` with a payload; the first is the founding configuration unless it says
/// otherwise.
fn log(image: &mut Image, text: &str, first: &Arc<Configuration>) -> Done {
    let mut depth = 0;
    let entries = text.split(|c: char| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        c == ',' && depth == 0
    });
    image.items.clear();
    image.configurations.clear();
    for entry in entries {
        let (term, name) = entry.split_once(':').unwrap_or((entry, ""));
        let term = number(term)?;
        match name {
            "" if image.items.is_empty() => push_configuration(image, term, Arc::clone(first)),
            _ if name.starts_with('{') => push_configuration(image, term, configuration(name)?),
            _ => _ = image.push(term, payload(name)?),
        }
    }
    Ok(())
}

pub(crate) fn number(text: &str) -> Result<u64, String> {
    let number = text.parse();
    number.map_err(|_| format!("{text} is no number"))
}

fn milliseconds(text: &str) -> Result<Micros, String> {
    number(text).map(|ms| ms * MS)
}

/// `1->2`, `1<->2` (both ways).
pub(crate) fn links(text: &str) -> Result<Vec<(NodeId, NodeId)>, String> {
    if let Some((a, b)) = text.split_once("<->") {
        let (a, b) = (number(a)?, number(b)?);
        return Ok(vec![(a, b), (b, a)]);
    }
    let (from, to) = text.split_once("->").ok_or_else(|| format!("{text} is no link, such as 1->2"))?;
    Ok(vec![(number(from)?, number(to)?)])
}

fn command(world: &mut World, words: &[&str]) -> Done {
    match *words {
        ["connect"] => connect_all(world),
        ["connect", a, b] => world.connect(number(a)?, number(b)?),
        ["disconnect", a, b] => world.disconnect(number(a)?, number(b)?),
        ["disk", node, how] => disk(world, node, how),
        ["campaign", node] => campaign(world, number(node)?),
        ["elect", node] => elect(world, number(node)?),
        ["tick", node] => {
            let node = number(node)?;
            let at = world.core(node)?.deadline();
            world.tick(node, at)
        }
        ["tick", node, ms] => {
            let at = world.now + milliseconds(ms)?;
            world.tick(number(node)?, at)
        }
        ["wait", ms] => {
            world.now += milliseconds(ms)?;
            Ok(())
        }
        ["run", ms] => run(world, milliseconds(ms)?),
        ["propose", node, ref commands @ ..] if !commands.is_empty() => {
            let commands = commands.iter().map(|text| (*text).to_owned());
            world.propose(number(node)?, commands.collect())
        }
        ["read", node, id] => {
            let id = number(id)?;
            world.feed(number(node)?, Input::Read { id })
        }
        ["change", node, ref wishes @ ..] if !wishes.is_empty() => {
            let node = number(node)?;
            world.feed(node, crate::change::input(wishes)?)
        }
        ["transfer", node] => world.feed(number(node)?, Input::HandOver { to: None }),
        ["transfer", node, to] => {
            let to = Some(number(to)?);
            world.feed(number(node)?, Input::HandOver { to })
        }
        ["deliver", ref rest @ ..] => crate::deliver::command(world, rest),
        ["links"] => {
            for text in world.way.iter().map(show::envelope).collect::<Vec<_>>() {
                world.say(&text);
            }
            Ok(())
        }
        ["persist" | "durable", node] => persist(world, number(node)?, None),
        ["persist" | "durable", node, write] => {
            let id = number(write.trim_start_matches('w'))?;
            persist(world, number(node)?, Some(id))
        }
        ["crash", node] => world.crash(number(node)?),
        ["restart", node] => {
            let node = number(node)?;
            world.start(node)?;
            world.join(node)
        }
        ["cut", ref what @ ..] if !what.is_empty() => what.iter().try_for_each(|what| cut(world, what)),
        ["heal"] => {
            world.heal();
            Ok(())
        }
        ["status"] => world.ids().try_for_each(|node| status(world, node)),
        ["status", node] => status(world, number(node)?),
        ["log"] => world.ids().try_for_each(|node| show_log(world, node)),
        ["log", node] => show_log(world, number(node)?),
        _ => Err(format!("unknown command: {}", words.join(" "))),
    }
}

/// All nodes start, long enough ago that none still keeps the silence after its start.
fn connect_all(world: &mut World) -> Done {
    let down: Vec<_> = world.ids().filter(|node| !world.is_up(*node)).collect();
    down.iter().try_for_each(|node| world.start(*node))?;
    world.now += T_MAX;
    for a in world.ids() {
        for b in a + 1..=world.nodes.len() as NodeId {
            world.connect(a, b)?;
        }
    }
    Ok(())
}

fn disk(world: &mut World, node: &str, how: &str) -> Done {
    let manual = match how {
        "manual" => true,
        "automatic" => false,
        _ => return Err(format!("a disk is manual or automatic, not {how}")),
    };
    let nodes: Vec<_> = match node {
        "all" => world.ids().collect(),
        node => vec![number(node)?],
    };
    for node in nodes {
        world.node_mut(node)?.manual = manual;
        if !manual && world.node(node)?.disk.pending() > 0 {
            persist(world, node, None)?;
        }
    }
    Ok(())
}

fn campaign(world: &mut World, node: NodeId) -> Done {
    let core = world.core(node)?;
    if core.role() == RaftRole::Leader {
        return Err(format!("node {node} leads; its timer is no election timer"));
    }
    let at = core.deadline();
    world.tick(node, at)
}

/// The node's election timer runs out, and pre-votes and votes are exchanged, but nothing else.
fn elect(world: &mut World, node: NodeId) -> Done {
    tersely(world, |world| {
        campaign(world, node)?;
        ["pre-vote", "pre-vote-reply", "vote", "vote-reply"]
            .iter()
            .try_for_each(|kind| crate::deliver::command(world, &["all", kind]))
    })
}

fn tersely<T>(world: &mut World, what: impl FnOnce(&mut World) -> T) -> T {
    world.terse = true;
    let result = what(world);
    world.terse = false;
    result
}

fn run(world: &mut World, time: Micros) -> Done {
    let delivered = tersely(world, |world| world.run(time))?;
    world.say(&format!("{delivered} messages delivered"));
    Ok(())
}

fn persist(world: &mut World, node: NodeId, id: Option<u64>) -> Done {
    let pending: Vec<_> = world.node(node)?.disk.pending.iter().map(|write| write.0).collect();
    let id = id.or(pending.last().copied()).unwrap_or_default();
    if !pending.contains(&id) {
        let pending = show::writes(pending.into_iter());
        return Err(format!("node {node} has no such write under way, but [{pending}]"));
    }
    let done = show::writes(pending.into_iter().filter(|write| *write <= id));
    world.say(&format!("{node} has {done} on disk"));
    world.complete(node, id)
}

/// A link, or all links of a node.
fn cut(world: &mut World, what: &str) -> Done {
    let ways = if what.contains('>') {
        links(what)?
    } else {
        let node = number(what)?;
        let others = world.ids().filter(|other| *other != node);
        others.flat_map(|other| [(node, other), (other, node)]).collect()
    };
    for (from, to) in ways {
        world.node(from)?;
        world.node(to)?;
        world.cut(from, to);
    }
    Ok(())
}

fn status(world: &mut World, node: NodeId) -> Done {
    let Ok(core) = world.core(node) else {
        let hard = world.node(node)?.disk.live.hard;
        let vote = show::node(hard.voted_for.node);
        world.say(&format!("{node} down, term {}, vote {vote}", hard.term));
        return Ok(());
    };
    let role = if core.failed() { "failed" } else { show::role(core.role()) };
    let (term, last) = (core.term(), core.last());
    let leader = show::node(core.leader().unwrap_or_default());
    let vote = show::node(core.hard_state().voted_for.node);
    let (commit, durable) = (core.commit(), core.durable());
    let mut text = format!(
        "{node} {role}, term {term}, vote {vote}, leader {leader}, last {last}, commit {commit}, durable {durable}"
    );
    if core.is_leader() {
        let peers = world.ids().filter_map(|peer| Some((peer, core.peer(peer)?)));
        let peers = peers.filter(|(peer, _)| *peer != node);
        let matches = peers.map(|(peer, progress)| format!("{peer}:{}", progress.match_index));
        text += &format!(", match {}", matches.collect::<Vec<_>>().join(" "));
    }
    world.say(&text);
    Ok(())
}

/// The log, a bar after what is committed; and the disk, where it holds something else.
fn show_log(world: &mut World, node: NodeId) -> Done {
    let state = world.node(node)?;
    let (live, durable) = (&state.disk.live, &state.disk.durable);
    let (done, rest) = live.items.split_at(state.committed as usize);
    let mut text = format!("{node}: {}", listed(done, &live.configurations));
    if !rest.is_empty() {
        text = format!("{} | {}", text.trim_end(), listed(rest, &live.configurations));
    }
    if durable.items != live.items {
        text += &format!("; on disk: {}", listed(&durable.items, &durable.configurations));
    }
    world.say(&text);
    Ok(())
}
