//! What a run measures, from its arguments and the environment. `main.rs` lists both.

use std::path::{Path, PathBuf};
use std::str::FromStr;

pub(crate) use crate::servers::Side;
use crate::servers::{etcd_version, locate};

const RATES: &str = "2000,3000,4500,6000,7500,9000,12000,15000,18000,21000,24000,28000,32000,36000";

pub(crate) struct Options {
    pub(crate) is_test: bool,
    pub(crate) program: PathBuf,
    pub(crate) sides: Vec<Side>,
    pub(crate) rates: Vec<f64>,
    pub(crate) connections: usize,
    pub(crate) seconds: f64,
    pub(crate) rounds: usize,
    pub(crate) overload_connections: usize,
    pub(crate) cores: f64,
    pub(crate) pipelines: u32,
}

impl Options {
    pub(crate) fn read(is_test: bool) -> Self {
        let default = if is_test { "ours,ours-tls,other,etcd" } else { "ours,ours-tls,other,etcd,etcd-tls" };
        Self::with_sides(is_test, variable("SIDES").as_deref().unwrap_or(default))
    }

    pub(crate) fn with_sides(is_test: bool, sides: &str) -> Self {
        let text = |name, usual: &str, in_test: &str| {
            variable(name).unwrap_or_else(|| if is_test { in_test } else { usual }.to_owned())
        };
        let program = variable("PROGRAM");
        let program = locate(program.as_deref().unwrap_or(env!("CARGO_BIN_EXE_conveyor-raft")));
        let sides = list(sides).filter_map(|name| side(name, &program));
        let rates = text("RATES", RATES, "20,40");
        let mut rates: Vec<f64> = list(&rates).map(|rate| positive("RATES", rate)).collect();
        rates.sort_by(f64::total_cmp);
        let number = |name, usual, in_test| positive::<f64>(name, &text(name, usual, in_test));
        let count = |name, usual, in_test| positive::<usize>(name, &text(name, usual, in_test));
        Self {
            is_test,
            sides: sides.collect(),
            rates,
            connections: count("CONNECTIONS", "10000", "12"),
            seconds: number("SECONDS", "5", "0.25"),
            rounds: count("ROUNDS", "1", "1"),
            overload_connections: count("CONNECTIONS", "900", "12"),
            cores: number("CORES", "0.2", "0.5"),
            pipelines: count("PIPELINES", "2000", "2") as u32,
            program,
        }
    }

    /// The seconds for which a rate is offered before it is measured.
    pub(crate) fn warm_up(&self) -> f64 {
        (self.seconds / 5.0).min(2.0)
    }
}

fn variable(name: &str) -> Option<String> {
    let value = std::env::var(format!("CONVEYOR_FLEET_{name}")).ok();
    value.filter(|text| !text.is_empty())
}

fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split([',', ' ']).filter(|word| !word.is_empty())
}

fn positive<T: FromStr + Default + PartialOrd>(name: &str, text: &str) -> T {
    let number = text.trim().parse().ok().filter(|number| *number > T::default());
    number.unwrap_or_else(|| panic!("CONVEYOR_FLEET_{name}: {text:?} is not a positive number"))
}

/// Returns the side of that name if its program is there.
fn side(name: &str, ours: &Path) -> Option<Side> {
    let base = name.trim_end_matches("-tls");
    let has_tls = name.ends_with("-tls");
    let (label, program) = match base {
        "ours" => ("conveyor-raft".to_owned(), ours.to_owned()),
        "other" => {
            let program = locate(&variable("OTHER")?);
            (program.file_name()?.display().to_string(), program)
        }
        "etcd" => {
            let program = locate(variable("ETCD").as_deref().unwrap_or("etcd"));
            let Some(version) = etcd_version(&program) else {
                println!("{name} is left out: install etcd, or name it in CONVEYOR_FLEET_ETCD");
                return None;
            };
            (format!("etcd {version}"), program)
        }
        _ => panic!("CONVEYOR_FLEET_SIDES: {name:?} is not ours, other or etcd, with or without -tls"),
    };
    Some(Side {
        name: if has_tls { format!("{label}, TLS") } else { label },
        program,
        is_etcd: base == "etcd",
        has_tls,
    })
}
