//! Turns the help of `conveyor-raft` into that of a host.

use clap::Command;
use clap::builder::StyledStr;

use crate::commands::invocation::Invocation;
use crate::commands::top;

/// The nodes of a host's `dev` use TLS.
const PLAIN_DEV: &str = " (such as those of `dev`)";
/// The help of `top` ends with this sentence.
const PIPELINES: &str = " A line below the table counts Conveyor's pipelines by state.";
/// The help of `watch` ends with the paragraph that begins so.
const ROUTER_KEYS: &str = "\n\nThe router's keys are ";
/// The other mentions of the router, and what stands in their place.
const WITHOUT_ROUTER: [(&str, &str); 6] = [
    ("Ask a service with a state machine of its own a query", "Ask the service a query"),
    (" The service must answer with `typed_queries`.", ""),
    ("A service with a state machine of its own must call", "The service must call"),
    ("--prefix /sidecars/shop%2F --prefix /pipelines/", "--prefix /orders/"),
    ("of the router and of serde states are shown as `propose` takes them", "of a serde state are shown as JSON"),
    (", unless the log is the router's", ""),
];

pub(super) fn for_host(mut command: Command, invocation: &Invocation, is_router: bool) -> Command {
    let reword = |text: Option<&StyledStr>| Some(renamed(&fitted(text?.to_string(), is_router), invocation));

    if let Some(text) = reword(command.get_about()) {
        command = command.about(text);
    }
    if let Some(text) = reword(command.get_long_about()) {
        command = command.long_about(text);
    }
    if let Some(text) = reword(command.get_after_help()) {
        command = command.after_help(text);
    }

    command.mut_subcommands(|subcommand| for_host(subcommand, invocation, is_router)).mut_args(|mut arg| {
        if let Some(text) = reword(arg.get_help()) {
            arg = arg.help(text);
        }
        if let Some(text) = reword(arg.get_long_help()) {
            arg = arg.long_help(text);
        }
        arg
    })
}

/// Leaves out what is not true of the host.
fn fitted(mut text: String, is_router: bool) -> String {
    text = text.replace(PLAIN_DEV, "");
    if !top::counts_pipelines(is_router) {
        text = text.replace(PIPELINES, "");
    }
    if is_router {
        return text;
    }

    if let Some(start) = text.find(ROUTER_KEYS) {
        text.truncate(start);
    }
    WITHOUT_ROUTER.iter().fold(text, |text, (mention, neutral)| text.replace(mention, neutral))
}

/// Names the host in place of `conveyor-raft`, in commands and in the names of files.
fn renamed(text: &str, invocation: &Invocation) -> String {
    let mut parts = text.split("conveyor-raft");
    let mut renamed = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        if renamed.ends_with('/') {
            renamed += &invocation.name();
        } else {
            renamed += &invocation.for_help();
        }
        renamed += part;
    }
    renamed
}
