//! What a program knows of its state machine, and what that adds to the commands.

use std::collections::BTreeMap;
use std::convert::identity;

use clap::{ArgMatches, Command};
use futures_util::future::LocalBoxFuture;
use serde_json::Value;

use super::client::Client;
use super::input::Shape;
use super::invocation::Invocation;
use super::propose::{Feed, ProposeArgs, Tally};
use super::serde_command::{Parse, SerdeCommand};
use crate::client::MachineWatcher;
use crate::node::WatchOptions;
use crate::server::failure::Failure;

type Running<'a, T> = LocalBoxFuture<'a, Result<T, Failure>>;

/// What decides a program's commands and their help.
pub(super) struct Program {
    pub(super) invocation: Invocation,
    pub(super) version: String,
    pub(super) machine: Machine,
    pub(super) has_query: bool,
    /// Adds the commands that only this program has.
    pub(super) add_own: fn(Command) -> Command,
    /// The one of those that `dev` suggests for a read.
    pub(super) own_read: Option<&'static str>,
    /// The clients of `dev` need no TLS.
    pub(super) has_plain_trial: bool,
}

/// What a program knows of the commands of its state machine.
#[derive(Clone, Copy)]
pub(super) enum Machine {
    #[cfg_attr(not(feature = "conveyor"), allow(dead_code, reason = "only Conveyor has an extension"))]
    Extended(&'static Extension),
    Serde(Parse<SerdeCommand>),
    /// They have no JSON form.
    Other,
}

/// How the commands call and show a state machine that has an encoding and gRPC services of its own.
pub(super) struct Extension {
    /// Adds its flags and its paragraphs of help to the commands.
    pub(super) augment: fn(Command) -> Command,
    /// Runs `propose`, whose matches have those flags too.
    pub(super) propose: fn(ProposeArgs, &ArgMatches) -> Running<'_, ()>,
    /// What its commands are in JSON, and how `dev` sends an input of them.
    pub(super) shape: Shape,
    pub(super) feed: fn(Feed<'_>) -> Running<'_, Tally>,
    /// Reads the number of records in each section of the state.
    pub(super) counts: fn(&Client) -> Running<'_, BTreeMap<String, u64>>,
    /// What `query` advises if the cluster answers no queries.
    pub(super) query_hint: &'static str,
    pub(super) watch: fn(&Client, WatchOptions) -> MachineWatcher,
    /// The value of a record of that watch.
    pub(super) watched_value: fn(&[u8]) -> Result<Value, Failure>,
    /// The command in the payload of an entry as JSON, if it is one of this state machine.
    pub(super) describe: fn(&[u8]) -> Option<String>,
    /// Reads a line for below the table of `top`.
    pub(super) top_line: Option<TopLine>,
}

pub(super) type TopLine = fn(&Client) -> Running<'_, String>;

impl Program {
    /// The program of a host, which has no commands of its own.
    pub(super) fn of_host(invocation: Invocation, version: String, machine: Machine, has_query: bool) -> Self {
        Self { invocation, version, machine, has_query, add_own: identity, own_read: None, has_plain_trial: false }
    }

    pub(super) fn has_propose(&self) -> bool {
        !matches!(self.machine, Machine::Other)
    }

    pub(super) fn extension(&self) -> Option<&'static Extension> {
        match self.machine {
            Machine::Extended(extension) => Some(extension),
            _ => None,
        }
    }
}
