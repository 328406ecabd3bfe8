//! The commands that every host has, and their input and output. Only these and the module `commands` print.

pub(crate) mod backup;
pub(crate) mod config_check;
mod first_member;
pub(crate) mod output;
pub(crate) mod process;
pub(crate) mod recover;
mod runtime;
pub(crate) mod serve;
pub(crate) mod upgrade_check;
mod yaml;

#[cfg(feature = "commands")]
pub(crate) use super::{
    certificates::edge_hosts,
    config::{SECRET_VARIABLE, ServeArgs},
    host::Host,
};
