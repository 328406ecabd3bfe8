//! The plots of the parts `load` and `overload`.

use std::error::Error;
use std::path::Path;

use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;

use crate::load::Sweep;
use crate::outcomes::LATENCY_LIMIT;
use crate::overload::Run;
use crate::table::thousands;

/// Colours that readers with a colour vision deficiency can tell apart.
const COLOURS: [RGBColor; 6] = [
    RGBColor(0, 114, 178),
    RGBColor(86, 180, 233),
    RGBColor(0, 158, 115),
    RGBColor(213, 94, 0),
    RGBColor(230, 159, 0),
    RGBColor(204, 121, 167),
];

struct Line<'a> {
    name: &'a str,
    points: Vec<(f64, f64)>,
}

/// Some figure against the calls offered a second.
struct Plot<'a> {
    figure: &'a str,
    sides: Vec<Line<'a>>,
    /// A grey line to compare the sides with.
    guide: Line<'a>,
    right: f64,
    legend: SeriesLabelPosition,
}

pub(crate) fn latency(file: &Path, sweeps: &[Sweep]) -> Result<(), Box<dyn Error>> {
    let sides = sweeps.iter().map(|sweep| {
        let points = sweep.points.iter().map(|point| {
            let p99 = point.calls.percentile(99) * 1e3;
            (point.offered, p99.clamp(1.0, 1e4))
        });
        Line {
            name: &sweep.side,
            points: points.filter(|(_, p99)| !p99.is_nan()).collect(),
        }
    });
    let points = sweeps.iter().flat_map(|sweep| &sweep.points);
    let right = 1.05 * points.map(|point| point.offered).fold(1.0, f64::max);
    let plot = Plot {
        figure: "p99 latency of the answered calls, ms",
        sides: sides.collect(),
        guide: Line {
            name: "50 ms",
            points: [0.0, right].map(|x| (x, LATENCY_LIMIT * 1e3)).into(),
        },
        right,
        legend: SeriesLabelPosition::LowerRight,
    };
    plot.draw(file, (1.0..1e4).log_scale())
}

pub(crate) fn throughput(file: &Path, runs: &[Run]) -> Result<(), Box<dyn Error>> {
    let sides = runs.iter().map(|run| Line {
        name: &run.side,
        points: run.points.clone(),
    });
    let points = || runs.iter().flat_map(|run| &run.points);
    // The legend needs room above the lines.
    let top = 1.4 * points().map(|(_, in_time)| *in_time).fold(1.0, f64::max);
    let right = 1.05 * points().map(|(offered, _)| *offered).fold(1.0, f64::max);
    let plot = Plot {
        figure: "calls answered within 5 s, a second",
        sides: sides.collect(),
        guide: Line {
            name: "all that are offered",
            points: [0.0, top.min(right)].map(|rate| (rate, rate)).into(),
        },
        right,
        legend: SeriesLabelPosition::UpperRight,
    };
    plot.draw(file, 0.0..top)
}

impl Plot<'_> {
    fn draw<Y>(self, file: &Path, range: Y) -> Result<(), Box<dyn Error>>
    where
        Y: AsRangedCoord<Value = f64>,
        Y::CoordDescType: ValueFormatter<f64>,
    {
        let area = SVGBackend::new(file, (800, 440)).into_drawing_area();
        area.fill(&WHITE)?;
        let mut chart = ChartBuilder::on(&area)
            .margin(16)
            .x_label_area_size(48)
            .y_label_area_size(72)
            .build_cartesian_2d(0.0..self.right, range)?;
        chart
            .configure_mesh()
            .max_light_lines(0)
            .label_style(("sans-serif", 16))
            .x_label_formatter(&|rate| thousands(*rate))
            .y_label_formatter(&|figure| thousands(*figure))
            .x_desc("calls offered a second")
            .y_desc(self.figure)
            .draw()?;
        let grey = BLACK.mix(0.5).stroke_width(1);
        let drawn = chart.draw_series(LineSeries::new(self.guide.points, grey))?;
        let drawn = drawn.label(self.guide.name);
        drawn.legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], grey));
        for (side, colour) in self.sides.into_iter().zip(COLOURS.iter().cycle()) {
            let style = colour.filled().stroke_width(2);
            let drawn = chart.draw_series(LineSeries::new(side.points, style).point_size(3))?;
            let drawn = drawn.label(side.name);
            drawn.legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
        }
        chart
            .configure_series_labels()
            .position(self.legend)
            .label_font(("sans-serif", 15))
            .background_style(WHITE.mix(0.8))
            .border_style(BLACK)
            .draw()?;
        Ok(area.present()?)
    }
}
