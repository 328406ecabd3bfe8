//! What criterion measured of the cluster with one thing varied at a time (`cluster_payload`,
//! `cluster_nodes`, `cluster_batch` of the crate's own benches), as a page and plots.

use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::plot::{Line, draw};
use crate::table::machine;

/// Group, what is varied, its plot.
const SWEEPS: [(&str, &str, &str); 3] = [
    ("cluster_payload", "bytes of a command", "sweep-payload.svg"),
    ("cluster_nodes", "nodes", "sweep-nodes.svg"),
    (
        "cluster_batch",
        "commands at a time, one caller",
        "sweep-batch.svg",
    ),
];

/// One benchmark's last result.
struct Point {
    medium: String,
    value: f64,
    commands_per_second: f64,
    /// Of the commands themselves.
    bytes_per_second: Option<f64>,
}

fn json(file: &Path) -> Result<Value, Box<dyn Error>> {
    let text = fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
    Ok(serde_json::from_str(&text)?)
}

fn point(folder: &Path) -> Result<Point, Box<dyn Error>> {
    let about = json(&folder.join("benchmark.json"))?;
    let file = folder.join("estimates.json");
    let nanos = json(&file)?["median"]["point_estimate"].as_f64();
    let iterations = 1e9 / nanos.ok_or("no median")?;
    let throughput = &about["throughput"];
    let both = &throughput["ElementsAndBytes"];
    let elements = throughput["Elements"].as_f64();
    let elements = elements.or_else(|| both["elements"].as_f64());
    let value = about["value_str"].as_str().ok_or("no value")?;
    Ok(Point {
        medium: about["function_id"].as_str().unwrap_or_default().to_owned(),
        value: value.parse()?,
        commands_per_second: iterations * elements.ok_or("no throughput")?,
        bytes_per_second: both["bytes"].as_f64().map(|bytes| iterations * bytes),
    })
}

/// All results of a group, by medium and value.
fn points(group: &Path) -> Result<Vec<Point>, Box<dyn Error>> {
    let mut points = Vec::new();
    for medium in fs::read_dir(group)?.flatten() {
        // Beside the benchmarks lies what criterion makes of all of them.
        for value in fs::read_dir(medium.path()).into_iter().flatten().flatten() {
            let newest = value.path().join("new");
            if newest.join("benchmark.json").exists() {
                points.push(point(&newest)?);
            }
        }
    }
    points.sort_by(|one, other| {
        let by_medium = other.medium.cmp(&one.medium);
        by_medium.then(one.value.total_cmp(&other.value))
    });
    Ok(points)
}

fn lines(points: &[Point]) -> Vec<Line> {
    let of_medium = |all: &[Point]| Line {
        name: all[0].medium.clone(),
        points: all
            .iter()
            .map(|it| (it.value, it.commands_per_second))
            .collect(),
    };
    let media = points.chunk_by(|one, other| one.medium == other.medium);
    media.map(of_medium).collect()
}

const HEAD: &str = "\
# One thing varied at a time

This page shows how throughput depends on the size of a command, the number of nodes and the size of a batch.
`benches/peers/run sweeps` writes it from the results of `cargo bench --bench cluster`.

Unless a table varies them, there are three nodes and 64 clients, and each client has one command of 128 bytes
outstanding. Commands of 1 MiB come from 8 clients. Up to 128 bytes a command is an offset, and beyond that a pipeline's
configuration. A batch is sent by one caller through a pipeline, and is answered before the next is sent.

The figures are medians. On the RAM file system (`ram`) sync calls are issued but nothing is kept, so only `disk` is
durable. All nodes share the machine: ";

/// Writes the page and its plots to `to`.
pub(crate) fn write(criterion: &Path, to: &Path) -> Result<(), Box<dyn Error>> {
    let mut page = format!("{HEAD}{}.\n", machine());
    for (group, varied, plot) in SWEEPS {
        let points = points(&criterion.join(group))?;
        write!(
            page,
            "\n## `{group}`\n\n| {varied} | | commands/s | MiB/s |\n|---|---|---|---|\n"
        )?;
        for it in &points {
            let bytes = it.bytes_per_second.map(|it| it / f64::from(1 << 20));
            let bytes = bytes.map_or_else(String::new, |it| format!("{it:.1}"));
            let (value, medium, rate) = (it.value, &it.medium, it.commands_per_second);
            writeln!(page, "| {value} | {medium} | {rate:.0} | {bytes} |")?;
        }
        write!(page, "\n![commands per second by {varied}]({plot})\n")?;
        draw(
            &to.join(plot),
            [varied, "commands per second"],
            &lines(&points),
        )?;
    }
    fs::write(to.join("sweeps.md"), page)?;
    println!("written: docs/benchmarks/sweeps.md and its plots");
    Ok(())
}
