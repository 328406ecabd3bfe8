use super::*;

const SERDE: Machine = Machine::Serde(SerdeCommand::untyped);

fn program(prefix: &[&str], machine: Machine, has_query: bool) -> Program {
    let process = ["/usr/bin/shop"].iter().chain(prefix).map(OsString::from).collect();
    Program::of_host(Invocation::new(process, &[]), "1.2.3".to_owned(), machine, has_query)
}

/// The short and the long help of a command, and of all below it.
fn all_help(command: &mut clap::Command) -> String {
    let own = format!("{}{}", command.render_help(), command.render_long_help());
    command.get_subcommands_mut().fold(own, |text, subcommand| text + &all_help(subcommand))
}

fn help_of(program: &Program) -> String {
    let mut command = command_line(program).term_width(0);
    command.build();
    all_help(&mut command)
}

#[test]
fn the_help_of_a_host_shows_nothing_of_conveyor() {
    for (machine, query) in [(SERDE, true), (Machine::Other, true), (Machine::Other, false)] {
        let program = program(&[], machine, query);
        command_line(&program).debug_assert();

        // The names of the library's variables and of its modules are the same in every program.
        let help = help_of(&program).replace("CONVEYOR_RAFT_", "").replace("conveyor_raft::", "").to_lowercase();
        for word in ["conveyor", "router", "sidecar", "pipeline", "--serde", "--pace", "`state`", "{program}"] {
            assert_eq!(help.lines().find(|line| line.contains(word)), None);
        }
        assert!(help.contains("commands to call a cluster:"));
        assert_eq!(help.contains("shop propose"), program.has_propose());
        assert_eq!(help.contains("shop query"), query);
    }
}

#[cfg(feature = "conveyor")]
#[test]
fn the_help_of_a_host_of_the_router_keeps_the_router() {
    let help = help_of(&program(&[], crate::commands::conveyor::extension::ROUTER, false));
    assert!(help.contains("Its keys are /sidecars") && help.contains("--pace"));
    assert_eq!(help.lines().find(|line| line.contains("conveyor-raft") || line.contains("{program}")), None);
}

#[test]
fn examples_and_completions_have_the_prefix_and_paths_do_not() {
    let program = program(&["node"], SERDE, true);
    let help = help_of(&program);
    assert!(help.contains("shop node wal verify /var/lib/shop/data\n"));
    assert!(help.contains("Usage: shop node backup create"));

    let shell = program.below_prefix();
    assert_eq!(shell.get_name(), "shop");
    assert!(shell.find_subcommand("node").and_then(|node| node.find_subcommand("status")).is_some());
}
