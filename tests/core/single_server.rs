//! The three counterexamples to changing one server at a time.

use crate::{folder, run};

const FILES: [&str; 3] = ["single_server_1.txt", "single_server_2.txt", "single_server_3.txt"];

/// With joint configurations the scripts lose no entry. The same scripts with single-server changes elect a
/// leader that lacks a committed entry, which shows that the check works.
#[test]
fn single_server_changes_lose_no_entry_in_the_three_known_counterexamples() {
    for name in FILES {
        let text = std::fs::read_to_string(folder().join(name)).expect("the script is there");
        let ran = run(name, &text).unwrap_or_else(|error| panic!("{error}"));
        let world = ran.interpreter.world.expect("it ran");
        let committed = world.nodes.iter().map(|node| {
            let up_to = node.disk.live.items.get(..node.committed as usize);
            up_to.unwrap_or_else(|| panic!("{name}: {} commits beyond its log", node.id.node))
        });
        let committed: Vec<_> = committed.collect();
        let longest = committed.iter().max_by_key(|log| log.len()).expect("nodes");
        assert!(longest.len() > 2, "{name}: the change is committed in the end");
        for log in &committed {
            assert!(longest.starts_with(log), "{name}: {log:?} and {longest:?}");
        }
        let error = run(name, &without_joint(&text)).err();
        let error = error.unwrap_or_else(|| panic!("{name}: one at a time should go wrong"));
        assert!(error.contains("leader_completeness: 1 leads"), "{error}");
    }
}

/// `{1,2,3}->{1,2,4}` becomes `{1,2,4}`.
fn without_joint(text: &str) -> String {
    let mut plain = String::new();
    let mut rest = text;
    while let Some(arrow) = rest.find("}->{") {
        let old = rest[..arrow].rfind('{').expect("the old set begins");
        plain += &rest[..old];
        rest = &rest[arrow + "}->".len()..];
    }
    plain + rest
}
