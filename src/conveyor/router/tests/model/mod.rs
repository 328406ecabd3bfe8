//! The router compared with a plain model of the documented rules: responses, state, queries, reported
//! changes and digests, after every command of short sequences.
//!
//! `CONVEYOR_ROUTER_SEEDS` is the number of sequences. A failure prints the seed with the shortest
//! sequence that still fails.

mod digests;
mod draw;
mod fields;
mod progress;
mod reads;
mod records;
mod rules;
mod run;
mod shape;
mod sidecars;

pub(super) use run::commands;

use std::collections::{BTreeMap, BTreeSet};

use super::*;
