//! Every command, flag, value and variable that a release's help named is taken.
//!
//! `flags.txt` has a command line each: with `--help` behind it nothing is done, and what is unknown is refused all
//! the same. `$NAME` stands for a variable that the help of the command names.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::told::{promised, recording, run};

/// Tried one after the other for what takes a value.
const VALUES: &[&str] = &["1", "a", "a:1", "1:a:1", "none", "trust", "bash", "2", "a=b", "2026-01-01T00:00:00Z"];

fn is_taken(line: &str) -> bool {
    let here = Path::new(".");
    run(here, line.split(' ').chain(["--help"])).status.success()
}

/// The lines that are not taken. Starting the program costs the most, so one call tries many options of a command.
fn not_taken(lines: &BTreeSet<String>) -> Vec<&str> {
    let mut gone = Vec::new();
    let mut helps = BTreeMap::new();
    // By command and round. The values of an option go into different rounds, since it may be given only once.
    let mut calls: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut rounds = BTreeMap::new();
    for line in lines.iter().map(String::as_str) {
        let (command, last) = line.rsplit_once(' ').unwrap_or(("", line));
        if let Some(name) = last.strip_prefix('$') {
            let text = helps.entry(command).or_insert_with(|| help(command));
            gone.extend((!text.contains(&format!("[env: {name}="))).then_some(line));
        } else if last.starts_with("--") {
            let name = match last {
                // Either ends the parsing, so they cannot share a call.
                "--version" => "--help",
                _ => last.split('=').next().unwrap_or(last),
            };
            let round = rounds.entry((command, name)).or_insert(0);
            let call = calls.entry((command, *round)).or_default();
            call.push((name == "--help", last, line));
            *round += 1;
        } else if !is_taken(line) {
            gone.push(line);
        }
    }
    for ((command, _), mut options) in calls {
        // The option that ends the parsing comes last.
        options.sort_unstable();
        let together = Vec::from_iter(options.iter().map(|(_, option, _)| *option));
        if !is_taken(format!("{command} {}", together.join(" ")).trim()) {
            // An option and its alias are refused together, although each is taken.
            let each = options.into_iter().map(|(_, _, line)| line);
            gone.extend(each.filter(|line| !is_taken(line)));
        }
    }
    gone
}

fn help(command: &str) -> String {
    let args = command.split(' ').filter(|arg| !arg.is_empty()).chain(["--help"]);
    String::from_utf8(run(Path::new("."), args).stdout).expect("UTF-8")
}

/// What stands behind `[NAME: ` in the help of something.
fn noted<'a>(text: &'a str, name: &str) -> impl Iterator<Item = &'a str> {
    let found = text.split(&format!("[{name}: ")).nth(1);
    let found = found.and_then(|rest| rest.split(']').next());
    found.into_iter().flat_map(|all| all.split(", "))
}

/// Finds out what the program has, by the help of `command` and of those below it.
fn explore(command: &str, found: &mut BTreeSet<String>) {
    let text = help(command);
    let with = |rest: &str| format!("{command} {rest}").trim().to_owned();
    let mut section = "";
    // An entry begins with its name, and what is about it is further in.
    let mut entries: Vec<(&str, String)> = Vec::new();
    for line in text.lines() {
        let indent = line.len() - line.trim_start().len();
        if indent == 0 && line.ends_with(':') {
            section = line;
        } else if (1..=6).contains(&indent) && !section.is_empty() {
            entries.push((section, line.trim().to_owned()));
        } else if let Some((_, entry)) = entries.last_mut() {
            *entry += "\n";
            *entry += line.trim();
        }
        if indent == 0 && !line.ends_with(':') && !line.is_empty() {
            section = "";
        }
    }
    for (section, entry) in &entries {
        let name = entry.split_whitespace().next().unwrap_or_default();
        let head = entry.lines().next().unwrap_or_default();
        let head = head.split("  ").next().unwrap_or_default();
        match *section {
            heading if heading.starts_with("Commands") && name != "help" => {
                for name in [name].into_iter().chain(noted(entry, "aliases")) {
                    found.insert(with(name));
                }
                explore(&with(name), found);
            }
            "Arguments:" => found.extend(value(&with(""), " ", entry)),
            "Options:" => {
                let own = head.split([' ', '=', '[', ',']).filter(|word| word.starts_with("--"));
                let also: Vec<_> =
                    noted(entry, "aliases").map(|name| format!("--{}", name.trim_start_matches('-'))).collect();
                for flag in own.chain(also.iter().map(String::as_str)) {
                    if head.contains('<') {
                        found.extend(value(&with(flag), "=", entry));
                    } else {
                        found.insert(with(flag));
                    }
                }
                found.extend(
                    noted(entry, "env").map(|name| with(&format!("${}", name.split('=').next().unwrap_or(name)))),
                );
            }
            _ => {}
        }
    }
}

/// With each value that the help names, or with one that is taken.
fn value(before: &str, between: &str, entry: &str) -> Vec<String> {
    let mut named: Vec<&str> = noted(entry, "possible values").collect();
    let listed = entry.split("Possible values:").nth(1).unwrap_or_default().lines();
    named.extend(listed.filter_map(|line| line.strip_prefix("- ")?.split(':').next()));
    let with = |value: &&str| format!("{before}{between}{value}").trim().to_owned();
    if !named.is_empty() {
        return named.iter().map(with).collect();
    }
    let taken = VALUES.iter().map(with).find(|line| is_taken(line));
    vec![taken.unwrap_or_else(|| panic!("{before} takes none of {VALUES:?}"))]
}

#[test]
fn released_commands_flags_and_variables_are_taken() {
    let file = promised("flags.txt");
    let text = fs::read_to_string(&file).expect("it is kept");
    let mut lines: BTreeSet<_> = text.lines().map(str::to_owned).collect();
    assert!(lines.len() > 100);
    if recording() {
        explore("", &mut lines);
        let lines: Vec<_> = lines.into_iter().map(|line| line + "\n").collect();
        return fs::write(&file, lines.concat()).expect("written");
    }
    let gone = not_taken(&lines);
    assert!(gone.is_empty(), "not taken any more:\n{}", gone.join("\n"));
}

#[test]
fn what_the_program_lacks_is_found_among_what_it_takes() {
    let lacking = ["no-such-command", "status $NO_SUCH_VARIABLE", "status --output=zzz", "status --zzz"];
    let taken = ["--help", "--json", "--output=text", "--version"];
    let mut lines = BTreeSet::from(lacking.map(str::to_owned));
    lines.extend(taken.map(|option| format!("status {option}")));
    let mut gone = not_taken(&lines);
    gone.sort_unstable();
    assert_eq!(gone, lacking);
}
