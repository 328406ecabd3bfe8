//! Every public item of every release compiles. `make` adds the lines of a new release to `api.rs`.
#![allow(warnings, reason = "generated")]

use conveyor_raft as c;

include!("api.rs");
