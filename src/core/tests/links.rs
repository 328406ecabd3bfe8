//! Partial connectivity: every graph of links.
//!
//! If a node with an up-to-date log reaches a quorum in both directions, such a node becomes the leader and
//! stays it. Otherwise nothing is committed and the terms do not rise.

use super::election::led;
use super::seeds::{leader, recovers};
use super::support::cores::{Cores, T_MAX};
use crate::types::NodeId;
use crate::types::test_tier::by_tier;

/// Nodes with a link both ways to a quorum, themselves counted.
fn centres(cores: &Cores, open: impl Fn(NodeId, NodeId) -> bool) -> Vec<NodeId> {
    let reaches = |a: NodeId| {
        let both = |b: &NodeId| *b == a || open(a, *b) && open(*b, a);
        cores.ids().filter(both).count() * 2 > cores.nodes.len()
    };
    cores.ids().filter(|node| reaches(*node)).collect()
}

/// Cuts what is not open, waits, and checks that leadership is stable or rightly absent.
fn check(mut cores: Cores, what: u32, open: impl Fn(NodeId, NodeId) -> bool) {
    for a in cores.ids() {
        for b in cores.ids().filter(|b| *b != a && !open(a, *b)) {
            cores.net.cut(a, b);
        }
    }
    let centres = centres(&cores, &open);

    cores.run_for(12 * T_MAX);
    let before = (leader(&cores), cores.observer.elections());
    cores.run_for(6 * T_MAX);
    let after = (leader(&cores), cores.observer.elections());

    if centres.is_empty() {
        assert_eq!(after.0, None, "graph {what:b}: it leads without a quorum");
        assert_eq!(before.1, after.1, "graph {what:b}");
    } else {
        let leads = after.0.unwrap_or_else(|| panic!("graph {what:b}: no leader"));
        assert!(centres.contains(&leads), "graph {what:b}");
        assert_eq!(before, after, "graph {what:b}: leadership changes for ever");
        let committed = cores.observer.committed();
        cores.propose(leads, 1);
        cores.run_for(T_MAX);
        assert!(cores.observer.committed() > committed, "graph {what:b}");
    }

    recovers(&mut cores);
}

#[test]
fn leadership_is_stable_on_every_directed_graph_of_three_nodes() {
    let ways: Vec<(NodeId, NodeId)> =
        (1..=3).flat_map(|a| (1..=3).filter(move |b| *b != a).map(move |b| (a, b))).collect();
    for graph in 0..1_u32 << ways.len() {
        check(led(u64::from(graph), 3), graph, |a, b| {
            let at = ways.iter().position(|way| *way == (a, b));
            at.is_some_and(|at| graph >> at & 1 == 1)
        });
    }
}

/// Every graph on five nodes, one of each kind: two graphs that differ only in the nodes' names
/// have the same smallest number under all renamings.
fn graphs_on_five() -> Vec<u32> {
    let edges: Vec<(usize, usize)> = (0..5).flat_map(|a| (a + 1..5).map(move |b| (a, b))).collect();
    let bit = |a: usize, b: usize| {
        let edge = (a.min(b), a.max(b));
        edges.iter().position(|other| *other == edge).unwrap_or(0)
    };
    let mut names = Vec::new();
    permute(&mut [0, 1, 2, 3, 4], 0, &mut names);
    let smallest = |graph: &u32| {
        names.iter().all(|name| {
            let held = edges.iter().filter(|(a, b)| graph >> bit(*a, *b) & 1 == 1);
            let renamed = held.fold(0, |all, (a, b)| all | 1 << bit(name[*a], name[*b]));
            renamed >= *graph
        })
    };
    (0..1 << edges.len()).filter(smallest).collect()
}

fn permute(names: &mut [usize; 5], at: usize, all: &mut Vec<[usize; 5]>) {
    if at == names.len() {
        return all.push(*names);
    }
    for other in at..names.len() {
        names.swap(at, other);
        permute(names, at + 1, all);
        names.swap(at, other);
    }
}

#[test]
fn leadership_is_stable_on_every_link_graph_of_five_nodes() {
    let graphs = graphs_on_five();
    assert_eq!(graphs.len(), 34);
    for graph in graphs {
        for seed in 0..by_tier(1, 3) {
            let mut edges = (1..=5).flat_map(|a| (a + 1..=5).map(move |b| (a, b)));
            let edges: Vec<(NodeId, NodeId)> = edges.by_ref().collect();
            check(led(u64::from(graph) + seed, 5), graph, |a, b| {
                let edge = (a.min(b), a.max(b));
                let at = edges.iter().position(|other| *other == edge);
                at.is_some_and(|at| graph >> at & 1 == 1)
            });
        }
    }
}
