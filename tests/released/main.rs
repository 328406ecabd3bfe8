//! What a release promised: its data opens, its commands are answered alike, its public API compiles, its program and
//! its protocol keep what they had. `promised` lists that for all releases together, and each release has a directory
//! with its data and its new example programs. `make` fills both.
#![cfg(feature = "cli")]
#![allow(deprecated, reason = "the names are those of the release")]

mod apply;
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
mod service;
mod store;
mod told;
mod v0_1_0;
mod v0_1_1;
mod v0_1_2;
mod v0_1_3;
mod v0_1_4;
mod v0_1_5;
mod v0_1_6;
mod v0_1_7;
mod v0_1_9;
#[allow(dead_code, reason = "a program of its own, run by `make`")]
mod write;
#[allow(dead_code, reason = "a program of its own, run by `make`")]
mod write_large;
#[allow(dead_code, reason = "a program of its own, run by `make`")]
mod write_serde;
#[allow(dead_code, reason = "a program of its own, run by `make`")]
mod write_store;

use v0_1_1::disk;
