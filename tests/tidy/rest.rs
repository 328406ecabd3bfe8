//! Tests that start nodes have them looked at in the end: see `tests/common/rest.rs`.

use super::source::Source;

/// Ways to start a node, or a transport without one.
const STARTS: &[&str] = &["RaftNode::new(", "RaftNode::builder(", "clusters::threaded(", "RaftTransport::bind,"];
/// Ways to have it looked at.
const LOOKS: &[&str] = &["rest::watched", "Rest::of", "Rest::by"];
/// Nodes that a test of processes, or another node of the same test, looks at; and one test that counts the
/// threads and files of its process, which looking would keep open.
const ELSEWHERE: &[&str] = &[
    "tests/serve/support/unreadable_entry.rs",
    "tests/grpc/support/failing_nodes.rs",
    "tests/grpc/restore.rs",
    "tests/node/threads/site.rs",
    // Not tests: they make what tests read.
    "tests/released/write.rs",
    "tests/released/write_large.rs",
    "tests/released/write_serde.rs",
    "tests/released/write_store.rs",
];

/// Every file of tests that starts nodes and looks at none.
pub(crate) fn problems(sources: &[Source]) -> Vec<String> {
    let tests = sources.iter().filter(|source| {
        let path = source.path.as_str();
        path.starts_with("tests/") && source.is_written_rust() && !ELSEWHERE.contains(&path)
    });
    let names = |source: &Source, any: &[&str]| any.iter().any(|one| source.code.contains(one));
    let forgets = tests.filter(|source| names(source, STARTS) && !names(source, LOOKS));
    let found = forgets.map(|source| {
        let path = &source.path;
        format!("{path}: starts nodes without common::rest::watched or Rest::of")
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_that_starts_a_node_and_does_not_look_is_found() {
        let at = |path: &str, text: &str| problems(&[Source::new(path, text)]).len();
        let starts = "let node = RaftNode::new(config, machine, cluster).await;";
        assert_eq!(at("tests/a.rs", starts), 1);
        assert_eq!(at("tests/a.rs", &format!("{starts} rest::watched(node);")), 0);
        assert_eq!(at("src/a.rs", starts), 0);
        assert_eq!(at("tests/grpc/support/failing_nodes.rs", starts), 0);
    }
}
