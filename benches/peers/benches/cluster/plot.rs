//! The results as pictures, both axes logarithmic.

use std::error::Error;
use std::ops::Range;
use std::path::Path;

use plotters::prelude::*;

use crate::kept::{Measured, OfSide};

const SIZE: (u32, u32) = (800, 480);

/// One line and its points.
pub(crate) struct Line {
    pub(crate) name: String,
    pub(crate) points: Vec<(f64, f64)>,
}

/// A line for each library.
fn by_side(all: &[Measured], point: impl Fn(&Measured, &OfSide) -> (f64, f64)) -> Vec<Line> {
    let mut lines: Vec<Line> = Vec::new();
    for measured in all {
        for side in measured.sides.iter().filter(|it| !it.is_over_grpc()) {
            let new = point(measured, side);
            match lines.iter_mut().find(|line| line.name == side.name) {
                Some(line) => line.points.push(new),
                None => lines.push(Line {
                    name: side.name.clone(),
                    points: vec![new],
                }),
            }
        }
    }
    lines
}

/// Commits per second by clients.
pub(crate) fn throughput(file: &Path, all: &[Measured]) -> Result<(), Box<dyn Error>> {
    let rate = |side: &OfSide| side.median(|it| it.per_second);
    let lines = by_side(all, |it, side| (it.clients as f64, rate(side)));
    draw(file, ["clients", "commits per second"], &lines)
}

/// The median time of a proposal by commits per second.
pub(crate) fn latency(file: &Path, all: &[Measured]) -> Result<(), Box<dyn Error>> {
    let point = |side: &OfSide| (side.median(|it| it.per_second), side.median(|it| it.p50));
    let lines = by_side(all, |_, side| point(side));
    let names = ["commits per second", "median time of a proposal, µs"];
    draw(file, names, &lines)
}

/// From below the least to above the most.
fn span(values: impl Iterator<Item = f64>) -> Range<f64> {
    let (low, high) = values.fold((f64::MAX, f64::MIN), |(low, high), value| {
        (low.min(value), high.max(value))
    });
    low * 0.7..high * 1.4
}

pub(crate) fn draw(
    file: &Path,
    [x_name, y_name]: [&str; 2],
    lines: &[Line],
) -> Result<(), Box<dyn Error>> {
    let area = SVGBackend::new(file, SIZE).into_drawing_area();
    area.fill(&WHITE)?;
    let points = || lines.iter().flat_map(|line| &line.points);
    let x = span(points().map(|it| it.0)).log_scale();
    let y = span(points().map(|it| it.1)).log_scale();
    let mut builder = ChartBuilder::on(&area);
    builder
        .margin(16)
        .x_label_area_size(40)
        .y_label_area_size(80);
    let mut chart = builder.build_cartesian_2d(x, y)?;
    chart
        .configure_mesh()
        .x_desc(x_name)
        .y_desc(y_name)
        .draw()?;
    for (nth, line) in lines.iter().enumerate() {
        let colour = Palette99::pick(nth).stroke_width(2);
        let drawn = LineSeries::new(line.points.iter().copied(), colour).point_size(4);
        let drawn = chart.draw_series(drawn)?.label(line.name.as_str());
        drawn.legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], colour));
    }
    let mut labels = chart.configure_series_labels();
    labels.background_style(WHITE).border_style(BLACK).draw()?;
    area.present()?;
    Ok(())
}
