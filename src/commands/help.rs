//! Lists the commands of `--help` in groups, for which clap has no option.

use clap::Command;

/// The commands with which each group may begin, and the group's heading. A group reaches to the next one in the order
/// of declaration, so a new command needs no entry here.
const GROUPS: [(&[&str], &str); 6] = [
    (&["dev"], "Commands to start a cluster:"),
    (&["propose", "query", "watch"], "Commands to call a cluster:"),
    (&["status"], "Commands to operate a cluster:"),
    (&["backup"], "Commands to back up and recover:"),
    (&["state"], "Commands for Conveyor's router:"),
    (&["completions"], "Commands for help:"),
];

/// Puts headings into clap's own list of the commands, which so keeps its columns and colours.
pub(crate) fn grouped(program: Command) -> Command {
    let header = *program.get_styles().get_header();
    let list = program.clone().help_template("{subcommands}").render_help();
    let plain = list.to_string();
    let styled = list.ansi().to_string();

    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    let mut groups = GROUPS.to_vec();
    for (plain, styled) in plain.lines().zip(styled.lines()) {
        // The further lines of a description are indented more, and so yield an empty name.
        let name = plain.strip_prefix("  ").and_then(|rest| rest.split(' ').next()).unwrap_or_default();
        if let Some(group) = groups.iter().position(|(first, _)| first.contains(&name)) {
            let (_, heading) = groups.remove(group);
            template += &format!("\n{header}{heading}{header:#}\n");
        }
        template += styled;
        template.push('\n');
    }

    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    program.help_template(template)
}

#[cfg(all(test, feature = "cli"))]
#[test]
fn the_groups_add_their_headings_and_change_nothing_else() {
    for width in [40, 100] {
        let mut program = super::conveyor::program::command_line().term_width(width);
        let mut help = grouped(program.clone()).render_long_help().to_string();
        for (index, (first, heading)) in GROUPS.into_iter().enumerate() {
            let first = first[0];
            let start = format!("\n{heading}\n");
            assert!(help.contains(&format!("{start}  {first}")), "{first}: {help}");
            help = help.replace(&start, if index == 0 { "\nCommands:\n" } else { "" });
        }
        assert_eq!(help, program.render_long_help().to_string());
    }
}
