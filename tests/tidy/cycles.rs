//! No files import each other in a cycle, so that each can be understood from those below it.
//!
//! A file depends on the file that defines a name that it uses. A re-export only passes a name on:
//! it is followed, and is no dependency of the file that holds it. Test code does not count.
//! A submodule is a part of its parent and may use what the parent defines, as the files that hold
//! the methods of `RaftCore` do.

use std::collections::{BTreeMap, BTreeSet};

use super::paths::{Import, imports, module_path, paths};
use super::source::{Source, is_word};

/// A module's path, which starts with the folder of its crate.
type Path = Vec<String>;

/// For each file, the files that it depends on, each with the names that it takes from there.
type Graph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, BTreeSet<String>>>;

/// Every group of files that depend on each other, with the names that tie them.
pub(crate) fn problems(sources: &[Source]) -> Vec<String> {
    let graph = Modules::new(sources).graph();
    let below: BTreeMap<_, _> = graph.keys().map(|&f| (f, reachable(&graph, f))).collect();
    let mut found = Vec::new();
    for (file, reached) in &below {
        let mut cycle = reached.clone();
        cycle.retain(|other| below[other].contains(file));
        if cycle.first() != Some(file) {
            continue;
        }
        let mut text = format!("{} files import each other:", cycle.len());
        for from in &cycle {
            for (to, names) in graph[from].iter().filter(|(to, _)| cycle.contains(*to)) {
                let names = Vec::from_iter(names.iter().map(String::as_str)).join(", ");
                text += &format!("\n  {from} -> {to}: {names}");
            }
        }
        found.push(text);
    }
    found
}

fn reachable<'a>(graph: &Graph<'a>, from: &'a str) -> BTreeSet<&'a str> {
    let (mut reached, mut next) = (BTreeSet::new(), vec![from]);
    while let Some(file) = next.pop() {
        next.extend(graph[file].keys().filter(|to| reached.insert(**to)));
    }
    reached
}

struct Module<'a> {
    source: &'a Source,
    imports: Vec<Import>,
    defined: BTreeSet<&'a str>,
}

impl<'a> Module<'a> {
    fn new(source: &'a Source) -> Self {
        let kinds = ["struct", "enum", "trait", "type", "fn", "const", "static"];
        let items = source.live.lines().filter(|line| !line.starts_with(' '));
        let names = items.filter_map(|line| {
            let words = line.split(|c| !u8::try_from(c).is_ok_and(is_word));
            let mut rest = words.skip_while(|word| !kinds.contains(word));
            rest.find(|word| !kinds.contains(word))
        });
        Self { source, imports: imports(&source.live), defined: names.collect() }
    }
}

/// The modules of the library, the programs and the benchmarks.
struct Modules<'a>(BTreeMap<Path, Module<'a>>);

impl<'a> Modules<'a> {
    fn new(sources: &'a [Source]) -> Self {
        let is_checked = |source: &&Source| {
            source.is_crate_code() || source.is_written_rust() && source.path.starts_with("benches/")
        };
        let roots = ["/lib.rs", "/main.rs"].iter().flat_map(|root| {
            let folders = sources.iter().map(|source| source.path.strip_suffix(*root));
            folders.flatten()
        });
        let roots: Vec<&str> = roots.chain(["src", "benches"]).collect();
        let modules = sources.iter().filter(is_checked).filter_map(|source| {
            let inside = |root: &&'a str| Some((*root, source.path.strip_prefix(&format!("{root}/"))?));
            let (root, file) = roots.iter().filter_map(inside).max()?;
            let path = [vec![root.to_owned()], module_path(file)].concat();
            Some((path, Module::new(source)))
        });
        Self(modules.collect())
    }

    fn graph(&self) -> Graph<'a> {
        let mut graph = Graph::new();
        for (own, module) in &self.0 {
            let edges = graph.entry(&module.source.path).or_default();
            for used in paths(&module.source.live) {
                let Some((defining, name)) = self.resolve(own, &used, 0) else {
                    continue;
                };
                if !own.starts_with(&defining) && !name.is_empty() {
                    let file = self.0[&defining].source.path.as_str();
                    edges.entry(file).or_default().insert(name);
                }
            }
        }
        graph
    }

    /// The module that defines what `path` names in the module `at`, and the name that it has
    /// there. The name is empty if `path` names the module itself.
    fn resolve(&self, at: &[String], path: &[String], depth: usize) -> Option<(Path, String)> {
        // Glob imports can lead back to where they start.
        let module = self.0.get(at).filter(|_| depth < 16)?;
        let Some((name, rest)) = path.split_first() else {
            return Some((at.to_vec(), String::new()));
        };
        let next = |at: &[String], path: &[String]| self.resolve(at, path, depth + 1);
        // A name that a path asks of a module is there, even if a macro defines it.
        let enter = |module: &[String]| {
            let defined = || Some((self.0.get_key_value(module)?.0.clone(), rest.first()?.clone()));
            next(module, rest).or_else(defined)
        };
        match name.as_str() {
            "crate" => return enter(&at[..1]),
            "super" => return enter(&at[..at.len() - 1]),
            "self" | "*" => return next(at, rest),
            _ => {}
        }
        let child = [at, &path[..1]].concat();
        let import = module.imports.iter().find(|import| import.name == *name);
        // A function may have the name of the module that it is imported from.
        if self.0.contains_key(&child) && (import.is_none() || !rest.is_empty()) {
            return enter(&child);
        }
        if let Some(import) = import {
            return next(at, &[&import.path, rest].concat());
        }
        if module.defined.contains(name.as_str()) {
            return Some((at.to_vec(), name.clone()));
        }
        let globs = module.imports.iter().filter(|import| import.name == "*");
        globs.filter(|glob| glob.path[0] != *name).find_map(|glob| match next(at, &glob.path)? {
            (from, name) if name.is_empty() && from != at => next(&from, path),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "use super::b::B;\npub struct A(B);";

    fn of(parent: &str, a: &str, b: &str) -> Vec<String> {
        problems(&[
            Source::new("src/lib.rs", "mod wal;"),
            Source::new("src/wal/mod.rs", &format!("mod a;\nmod b;\n{parent}")),
            Source::new("src/wal/a.rs", a),
            Source::new("src/wal/b.rs", &format!("pub struct B;\n{b}")),
        ])
    }

    #[test]
    fn a_cycle_is_found_however_the_name_is_reached() {
        let expected = "2 files import each other:\n  \
            src/wal/a.rs -> src/wal/b.rs: B\n  src/wal/b.rs -> src/wal/a.rs: A";
        for (parent, b) in [
            ("", "use super::a::A;"),
            ("", "use crate::wal::{a::{self, A as Other}};"),
            ("", "fn f(a: crate::wal::a::A) {}"),
            ("", "use super::a;\nfn f() { a::A::new() }"),
            ("", "use super::a::*;\nfn f(a: A) {}"),
            ("", "pub use super::a::A;\nfn f(a: A) {}"),
            ("pub use a::A;", "use super::A;"),
            ("pub use a::A as Other;", "use super::Other;"),
            ("pub(crate) use self::a::*;", "use crate::wal::A;"),
        ] {
            assert_eq!(of(parent, A, b), [expected], "{parent} {b}");
        }
    }

    #[test]
    fn a_cycle_through_a_name_that_a_macro_defines_is_found() {
        let a = "use super::b::B;\npart!(A);";
        assert_eq!(of("", a, "use super::a::A;").len(), 1);
    }

    #[test]
    fn a_cycle_through_another_module_is_found() {
        let found = problems(&[
            Source::new("src/lib.rs", "mod wal;\nmod quic;"),
            Source::new("src/wal/mod.rs", "mod a;\npub struct Log(a::A);"),
            Source::new("src/wal/a.rs", "pub struct A(crate::quic::Link);"),
            Source::new("src/quic.rs", "pub struct Link(crate::wal::Log);"),
        ]);
        assert_eq!(found.len(), 1);
        assert!(found[0].starts_with("3 files"), "{found:?}");
    }

    #[test]
    fn parents_tests_and_comments_make_no_cycle() {
        for (parent, b) in [
            ("pub struct Log(a::A);", "use super::Log;"),
            ("", "#[cfg(test)]\nmod tests { use super::super::a::A; }"),
            ("", "/// See [`super::a::A`].\nfn f() {}"),
            ("", "use super::*;\nfn f(a: u8) { a.A }"),
        ] {
            assert_eq!(of(parent, A, b), [""; 0], "{parent} {b}");
        }
    }
}
