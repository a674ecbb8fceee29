//! Throughput and p99 of every case, in multiples of the other system's, as a picture.

use std::ops::Range;
use std::path::Path;

use anyhow::anyhow;
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::report;
use crate::results::Results;
use crate::rounds::System;

/// Pixels.
const WIDTH: u32 = 960;
const ROW: u32 = 30;
const ABOVE_AND_BELOW: u32 = 100;
const LABELS: u32 = 290;

const BETTER: RGBColor = RGBColor(38, 110, 180);
const WORSE: RGBColor = RGBColor(200, 90, 50);
const INK: RGBColor = RGBColor(50, 50, 50);
const FONT: &str = "sans-serif";

/// A bar for each case.
struct Bars {
    title: String,
    /// From the first case to the last.
    values: Vec<f64>,
    /// Whether a longer bar is the better one.
    more_is_better: bool,
}

type Canvas<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Draws all cases that have both systems.
///
/// # Errors
/// There is no such case, or the file can't be written.
pub(crate) fn draw(results: &[Results], file: &Path) -> anyhow::Result<()> {
    let cases: Vec<_> = report::cases(results).collect();
    let Some((first, ..)) = cases.first() else {
        return Err(anyhow!("nothing to draw: no case was measured on two systems"));
    };
    let rival = match first.summary.rival {
        System::Baseline => "the baseline",
        rival => rival.name(),
    };
    let labels: Vec<_> = cases
        .iter()
        .map(|(results, case, ..)| report::label(results, case))
        .collect();
    let throughput = Bars {
        title: format!("Throughput, times {rival}'s (the line)"),
        values: cases
            .iter()
            .map(|(_, _, holdfast, rival)| holdfast.operations_per_second / rival.operations_per_second)
            .collect(),
        more_is_better: true,
    };
    let latency = Bars {
        title: format!("p99 latency, times {rival}'s (the line)"),
        values: cases
            .iter()
            .map(|(_, _, holdfast, rival)| holdfast.p99_us / rival.p99_us)
            .collect(),
        more_is_better: false,
    };
    paint(&labels, &throughput, &latency, file)
        .map_err(|error| anyhow!("cannot draw {}: {error}", file.display()))
}

fn paint(
    labels: &[String],
    throughput: &Bars,
    latency: &Bars,
    file: &Path,
) -> Result<(), Box<dyn std::error::Error>> {
    let height = ABOVE_AND_BELOW + ROW * labels.len() as u32;
    let canvas = SVGBackend::new(file, (WIDTH, height)).into_drawing_area();
    canvas.fill(&WHITE)?;
    let (left, right) = canvas.split_horizontally(LABELS + (WIDTH - LABELS) * 6 / 10);
    bars(&left, throughput, labels, LABELS)?;
    bars(&right, latency, &[], 10)?;
    canvas.present()?;
    Ok(())
}

/// One panel, with a line at 1: there the two systems do the same.
fn bars(
    area: &Canvas,
    bars: &Bars,
    labels: &[String],
    margin: u32,
) -> Result<(), Box<dyn std::error::Error>> {
    let rows = bars.values.len() as f64;
    let longest = bars.values.iter().copied().fold(1.0, f64::max);
    let mut chart = ChartBuilder::on(area)
        .caption(&bars.title, (FONT, 16).into_font().color(&INK))
        .margin(10)
        .x_label_area_size(30)
        .y_label_area_size(margin)
        // The first case on top; room for the longest bar's figure.
        .build_cartesian_2d(0.0..longest * 1.2, rows..0.0)?;
    chart
        .configure_mesh()
        .disable_y_mesh()
        .disable_y_axis()
        .light_line_style(TRANSPARENT)
        .x_label_style((FONT, 12).into_font().color(&INK))
        .draw()?;
    let rectangle = |length: f64, rows: Range<f64>, colour: &RGBColor| {
        Rectangle::new([(0.0, rows.start), (length, rows.end)], colour.filled())
    };
    for (row, value) in bars.values.iter().enumerate() {
        let row = row as f64;
        let colour = if (*value >= 1.0) == bars.more_is_better {
            &BETTER
        } else {
            &WORSE
        };
        chart.draw_series([rectangle(*value, row + 0.2..row + 0.8, colour)])?;
        let figure = (FONT, 13)
            .into_font()
            .color(&INK)
            .pos(Pos::new(HPos::Left, VPos::Center));
        let beside = EmptyElement::at((*value, row + 0.5)) + Text::new(format!("{value:.2}"), (4, 0), figure);
        chart.draw_series([beside])?;
    }
    chart.draw_series([PathElement::new([(1.0, 0.0), (1.0, rows)], INK.stroke_width(1))])?;
    for (row, label) in labels.iter().enumerate() {
        let (x, y) = chart.backend_coord(&(0.0, row as f64 + 0.5));
        let style = (FONT, 13)
            .into_font()
            .color(&INK)
            .pos(Pos::new(HPos::Right, VPos::Center));
        area.draw(&Text::new(label.as_str(), (x - 8, y), style))?;
    }
    Ok(())
}
