//! Draws the commits a second of each library by the loss of the link.

use std::error::Error;

use plotters::prelude::*;

use crate::cases::Case;

const COLOURS: [RGBColor; 4] = [
    RGBColor(0, 114, 178),
    RGBColor(150, 200, 235),
    RGBColor(230, 159, 0),
    RGBColor(213, 94, 0),
];

/// Each row has a rate for each name.
pub(crate) fn draw(
    file: &str,
    names: &[&str],
    rows: &[(Case, Vec<f64>)],
) -> Result<(), Box<dyn Error>> {
    let area = SVGBackend::new(file, (800, 400)).into_drawing_area();
    area.fill(&WHITE)?;
    let rates = rows.iter().flat_map(|(_, rates)| rates);
    // The legend needs room above the bars.
    let top = rates.copied().fold(0.0, f64::max) * 1.45;
    let mut chart = ChartBuilder::on(&area)
        .margin(16)
        .x_label_area_size(30)
        .y_label_area_size(70)
        .build_cartesian_2d(-0.5..rows.len() as f64 - 0.5, 0.0..top)?;
    chart
        .configure_mesh()
        .disable_x_mesh()
        .max_light_lines(0)
        .label_style(("sans-serif", 15))
        .x_labels(rows.len())
        .x_label_formatter(&|x| rows[*x as usize].0.to_string())
        .y_label_formatter(&|y| format!("{y:.0}"))
        .y_desc("commits a second of a counter")
        .draw()?;
    let width = 0.8 / names.len() as f64;
    for (nth, (name, colour)) in names.iter().zip(COLOURS).enumerate() {
        let bars = rows.iter().enumerate().map(|(row, (_, rates))| {
            let left = row as f64 - 0.4 + nth as f64 * width;
            Rectangle::new([(left, 0.0), (left + width, rates[nth])], colour.filled())
        });
        let key = move |(x, y)| Rectangle::new([(x, y - 5), (x + 15, y + 5)], colour.filled());
        chart.draw_series(bars)?.label(*name).legend(key);
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperRight)
        .label_font(("sans-serif", 15))
        .background_style(WHITE)
        .draw()?;
    Ok(area.present()?)
}
