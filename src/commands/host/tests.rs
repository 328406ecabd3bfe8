use super::*;

fn program(prefix: &[&str], is_router: bool, calls: Calls) -> Program {
    let process = ["/usr/bin/shop"].iter().chain(prefix).map(OsString::from).collect();
    Program { invocation: Invocation::new(process, &[]), version: "1.2.3".to_owned(), is_router, calls }
}

/// The short and the long help of a command, and of all below it.
fn all_help(command: &mut clap::Command) -> String {
    let own = format!("{}{}", command.render_help(), command.render_long_help());
    command.get_subcommands_mut().fold(own, |text, subcommand| text + &all_help(subcommand))
}

fn help_of(program: &Program) -> String {
    let mut command = help::grouped(program.command_line().bin_name(program.invocation.for_help()).term_width(0));
    command.build();
    all_help(&mut command)
}

#[test]
fn the_help_of_a_host_shows_nothing_of_conveyor() {
    for (propose, query) in [(true, true), (false, true), (false, false)] {
        let program = program(&[], false, Calls { propose, query });
        program.command_line().debug_assert();

        // The names of the library's variables and of its modules are the same in every program.
        let help = help_of(&program).replace("CONVEYOR_RAFT_", "").replace("conveyor_raft::", "").to_lowercase();
        for word in ["conveyor", "router", "sidecar", "pipeline", "--serde", "--pace", "`state`", "those of `dev`"] {
            assert_eq!(help.lines().find(|line| line.contains(word)), None);
        }
        assert!(help.contains("commands to call a cluster:"));
        assert_eq!(help.contains("shop propose"), propose);
        assert_eq!(help.contains("shop query"), query);
    }
}

#[test]
fn the_help_of_a_host_of_the_router_keeps_the_router() {
    let help = help_of(&program(&[], true, Calls { propose: true, query: false }));
    assert!(help.contains("The router's keys are") && help.contains("--pace"));
    assert_eq!(help.lines().find(|line| line.contains("conveyor-raft") || line.contains("those of `dev`")), None);
}

#[test]
fn examples_and_completions_have_the_prefix_and_paths_do_not() {
    let program = program(&["node"], false, Calls { propose: true, query: true });
    let help = help_of(&program);
    assert!(help.contains("shop node wal verify /var/lib/shop/data\n"));
    assert!(help.contains("Usage: shop node backup create"));

    let shell = program.below_prefix();
    assert_eq!(shell.get_name(), "shop");
    assert!(shell.find_subcommand("node").and_then(|node| node.find_subcommand("status")).is_some());
}
