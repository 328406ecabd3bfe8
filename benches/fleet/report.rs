//! The results as Markdown tables and as a plot.

use std::error::Error;
use std::fmt::{self, Display};
use std::path::Path;

use plotters::prelude::*;

use crate::load::{Point, Sweep};
use crate::options::Options;
use crate::outcomes::LATENCY_LIMIT;

/// The line that ends the results of a part in the manual.
const END: &str = "<!-- to here -->";

/// Colours that readers with a colour vision deficiency can tell apart.
const COLOURS: [RGBColor; 6] = [
    RGBColor(0, 114, 178),
    RGBColor(86, 180, 233),
    RGBColor(0, 158, 115),
    RGBColor(213, 94, 0),
    RGBColor(230, 159, 0),
    RGBColor(204, 121, 167),
];

/// Rows of cells, starting with the heading.
pub(crate) struct Table(Vec<Vec<String>>);

impl Table {
    pub(crate) fn of_pairs(
        heading: [&str; 2],
        rows: impl IntoIterator<Item = (impl Into<String>, String)>,
    ) -> Self {
        let rows = rows
            .into_iter()
            .map(|(name, value)| vec![name.into(), value]);
        Self::new(&heading, rows)
    }

    pub(crate) fn new(heading: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Self {
        let heading = heading.iter().map(|it| (*it).to_owned()).collect();
        Self(std::iter::once(heading).chain(rows).collect())
    }
}

impl Display for Table {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (nth, row) in self.0.iter().enumerate() {
            writeln!(out, "| {} |", row.join(" | "))?;
            if nth == 0 {
                writeln!(out, "{}|", "|---".repeat(row.len()))?;
            }
        }
        Ok(())
    }
}

pub(crate) fn thousands(number: f64) -> String {
    match number.round() as u64 {
        small @ ..1000 => small.to_string(),
        large => format!("{},{:03}", thousands((large / 1000) as f64), large % 1000),
    }
}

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

/// Replaces the results of a part in `benchmarks.md` below `docs`.
pub(crate) fn write_part(
    docs: &Path,
    part: &str,
    results: impl Display,
) -> Result<(), Box<dyn Error>> {
    let start = format!("<!-- `cargo bench --bench fleet -- {part} write` writes from here -->");
    let file = docs.join("benchmarks.md");
    let page = std::fs::read_to_string(&file)?;
    let (before, rest) = page.split_once(&start).ok_or(start.as_str())?;
    let (_, after) = rest.split_once(END).ok_or(END)?;
    Ok(std::fs::write(
        file,
        format!("{before}{start}\n\n{results}\n{END}{after}"),
    )?)
}

/// Writes the summary of the part `load`, and `benchmarks/fleet.md` with its plot.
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
    write_part(docs, "load", overview)?;

    let mut page = format!(
        "# A fleet's calls\n\n\
         `cargo bench --bench fleet -- load write` writes this page. [Benchmarks](../benchmarks.md#services-that-commit-offsets) \
         describes the\nload and has the main figures.\n\n{setting}\n"
    );
    for sweep in sweeps {
        page += &format!("\n## {}\n\n{}", sweep.side, details(sweep));
    }
    std::fs::write(docs.join("benchmarks/fleet.md"), page)?;
    plot(&docs.join("benchmarks/fleet.svg"), sweeps)
}

fn plot(file: &Path, sweeps: &[Sweep]) -> Result<(), Box<dyn Error>> {
    let line = |sweep: &Sweep| {
        let points = sweep.points.iter();
        let points = points.map(|it| (it.offered, (it.calls.percentile(99) * 1e3).clamp(1.0, 1e4)));
        points.filter(|(_, p99)| !p99.is_nan()).collect::<Vec<_>>()
    };
    let points = sweeps.iter().flat_map(|it| &it.points);
    let right = 1.05 * points.map(|it| it.offered).fold(1.0, f64::max);
    let area = SVGBackend::new(file, (800, 440)).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .margin(16)
        .x_label_area_size(48)
        .y_label_area_size(72)
        .build_cartesian_2d(0.0..right, (1.0..1e4).log_scale())?;
    chart
        .configure_mesh()
        .max_light_lines(0)
        .label_style(("sans-serif", 16))
        .x_label_formatter(&|it| thousands(*it))
        .y_label_formatter(&|it| thousands(*it))
        .x_desc("calls offered a second")
        .y_desc("p99 latency of the answered calls, ms")
        .draw()?;
    let limit = [0.0, right].map(|x| (x, LATENCY_LIMIT * 1e3));
    let grey = BLACK.mix(0.5).stroke_width(1);
    let drawn = chart
        .draw_series(LineSeries::new(limit, grey))?
        .label("50 ms");
    drawn.legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], grey));
    for (sweep, colour) in sweeps.iter().zip(COLOURS.iter().cycle()) {
        let style = colour.filled().stroke_width(2);
        let drawn = chart.draw_series(LineSeries::new(line(sweep), style).point_size(3))?;
        let drawn = drawn.label(&sweep.side);
        drawn.legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::LowerRight)
        .label_font(("sans-serif", 15))
        .background_style(WHITE.mix(0.8))
        .border_style(BLACK)
        .draw()?;
    Ok(area.present()?)
}
