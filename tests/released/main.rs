//! What a release promised: its data opens, its commands are answered alike, its public API compiles, its program and
//! its protocol keep what they had. `promised` lists that for all releases together, and each release has a directory
//! with its data and its new example programs. `make` fills both.
#![cfg(feature = "cli")]
#![allow(deprecated, reason = "the names are those of the release")]

mod a817cce;
mod ae951b5;
mod apply;
mod c6da588;
#[path = "../common/mod.rs"]
mod common;
mod data;
#[allow(dead_code, reason = "made for other tests too")]
#[path = "../serve/support/metrics.rs"]
mod figures;
mod flags;
mod program;
mod promised;
mod proto;
#[path = "007c756/mod.rs"]
mod r007c756;
#[path = "6d8aa05/mod.rs"]
mod r6d8aa05;
#[path = "706efe1/mod.rs"]
mod r706efe1;
#[path = "981c330/mod.rs"]
mod r981c330;
#[path = "9a610d3/mod.rs"]
mod r9a610d3;
mod service;
mod store;
mod told;
#[allow(dead_code, reason = "a program of its own, run by `make`")]
mod write;
#[allow(dead_code, reason = "a program of its own, run by `make`")]
mod write_serde;
#[allow(dead_code, reason = "a program of its own, run by `make`")]
mod write_store;

use c6da588::disk;
