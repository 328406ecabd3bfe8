//! The results as Markdown tables in the pages of the manual.

use std::error::Error;
use std::fmt::Display;
use std::io::ErrorKind;
use std::path::Path;

use crate::load::{Point, Sweep};
use crate::options::Options;
use crate::overload::{self, Run};
use crate::plots;
use crate::table::{Table, thousands};

/// The pages with results, below `docs`.
pub(crate) const OVERVIEW: &str = "benchmarks.md";
const DETAILS: &str = "benchmarks/fleet.md";

/// The line that ends the results of a part in the manual.
const END: &str = "<!-- to here -->";

/// The highest rate that each side sustained.
pub(crate) fn summary(sweeps: &[Sweep]) -> Table {
    let rows = sweeps.iter().map(|sweep| {
        let of_best = |cell: fn(&Point) -> String| sweep.best().map_or("none".to_owned(), cell);
        vec![
            sweep.side.clone(),
            of_best(|it| thousands(it.offered)),
            of_best(|it| thousands(it.sidecars.into())),
            of_best(|it| format!("{:.0} µs", it.cost())),
            thousands(sweep.peak()),
            format!("{:.0} KiB", sweep.connection_memory / 1024.0),
        ]
    });
    let heading = [
        "",
        "calls a second with p99 within 50 ms",
        "sidecars that make them",
        "processor time a call at that rate",
        "most calls answered a second",
        "memory a connection",
    ];
    Table::new(&heading, rows)
}

fn details(sweep: &Sweep) -> Table {
    let rows = sweep.points.iter().map(|point| {
        let calls = &point.calls;
        vec![
            thousands(point.offered),
            thousands(calls.answered),
            thousands(calls.refused() as f64),
            format!("{:.1}", calls.percentile(50) * 1e3),
            format!("{:.1}", calls.percentile(99) * 1e3),
            format!("{:.0}", point.cost()),
        ]
    });
    let heading = [
        "offered a second",
        "answered a second",
        "refused calls",
        "p50, ms",
        "p99, ms",
        "processor time a call, µs",
    ];
    Table::new(&heading, rows)
}

fn machine() -> String {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find(|it| it.starts_with("model name"));
    let model = model.and_then(|it| it.split_once(": "));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    format!(
        "{cores} cores ({})",
        model.map_or(std::env::consts::ARCH, |it| it.1)
    )
}

/// Replaces the results of a part in a page. If the page or its markers are missing, it adds them.
pub(crate) fn write_part(
    file: &Path,
    part: &str,
    results: impl Display,
) -> Result<(), Box<dyn Error>> {
    let start = format!("<!-- `cargo bench --bench fleet -- {part} write` writes from here -->");
    let page = match std::fs::read_to_string(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        page => page?,
    };
    let Some((before, rest)) = page.split_once(&start) else {
        return Ok(std::fs::write(
            file,
            format!("{page}\n{start}\n\n{results}\n{END}\n"),
        )?);
    };
    let (_, after) = rest.split_once(END).ok_or(END)?;
    Ok(std::fs::write(
        file,
        format!("{before}{start}\n\n{results}\n{END}{after}"),
    )?)
}

/// Writes the summary of the part `load`, its details and its plot.
pub(crate) fn write_load(
    docs: &Path,
    options: &Options,
    sweeps: &[Sweep],
) -> Result<(), Box<dyn Error>> {
    let mut setting = format!(
        "Three nodes and the load generator shared {} and one disk.\n\
         The calls came from {} connections, and each rate was measured for {} s.",
        machine(),
        thousands(options.connections as f64),
        options.seconds,
    );
    if options.rounds > 1 {
        setting += &format!(" Each side shows the median of {} rounds.", options.rounds);
    }
    let summary = summary(sweeps);
    let overview = format!(
        "{summary}\n![p99 latency against load](benchmarks/fleet.svg)\n\n{setting}\n\
         [A fleet's calls](benchmarks/fleet.md) has the results at each rate.\n"
    );
    write_part(&docs.join(OVERVIEW), "load", overview)?;

    let mut page = format!("{setting}\n");
    for sweep in sweeps {
        page += &format!("\n### {}\n\n{}", sweep.side, details(sweep));
    }
    write_part(&docs.join(DETAILS), "load", page)?;
    plots::latency(&docs.join("benchmarks/fleet.svg"), sweeps)
}

/// Writes the table of the part `overload`, and its plot.
pub(crate) fn write_overload(
    docs: &Path,
    options: &Options,
    runs: &[Run],
) -> Result<(), Box<dyn Error>> {
    let results = format!(
        "{}\n![calls answered in time against calls offered](benchmarks/overload.svg)\n\n\
         Each node had {} cores of a machine with {}.\n\
         The calls came from {} connections.\n",
        overload::table(runs),
        options.cores,
        machine(),
        thousands(options.overload_connections as f64),
    );
    write_part(&docs.join(OVERVIEW), "overload", results)?;
    plots::throughput(&docs.join("benchmarks/overload.svg"), runs)
}
