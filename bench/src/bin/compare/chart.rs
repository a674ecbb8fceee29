//! SVG bar chart of each case's throughput and p99 latency, relative to the reference system.

use std::ops::Range;
use std::path::Path;

use anyhow::anyhow;
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::report;
use crate::results::ComparisonResults;
use crate::rounds::System;

/// Dimensions in pixels.
const WIDTH: u32 = 960;
const ROW_HEIGHT: u32 = 30;
const VERTICAL_MARGINS: u32 = 100;
const LABEL_WIDTH: u32 = 290;

const BETTER_COLOR: RGBColor = RGBColor(38, 110, 180);
const WORSE_COLOR: RGBColor = RGBColor(200, 90, 50);
const TEXT_COLOR: RGBColor = RGBColor(50, 50, 50);
const FONT: &str = "sans-serif";

/// The data of one panel, with one bar per case.
struct BarSeries {
    title: String,
    /// One value per case, in order.
    values: Vec<f64>,
    /// True if a longer bar is better.
    higher_is_better: bool,
}

type Canvas<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Draws every case that was measured on both systems.
///
/// # Errors
/// Fails if there is no such case or the file cannot be written.
pub(crate) fn draw(results: &[ComparisonResults], file: &Path) -> anyhow::Result<()> {
    let cases: Vec<_> = report::cases(results).collect();
    let Some((first, ..)) = cases.first() else {
        return Err(anyhow!(
            "nothing to draw: no case was measured on two systems"
        ));
    };
    let reference = match first.summary.reference {
        System::Baseline => "the baseline",
        reference => reference.name(),
    };

    let labels: Vec<_> = cases
        .iter()
        .map(|(results, case, ..)| report::label(results, case))
        .collect();
    let throughput = BarSeries {
        title: format!("Throughput relative to {reference} (line = 1)"),
        values: cases
            .iter()
            .map(|(_, _, holdfast, reference)| {
                holdfast.operations_per_second / reference.operations_per_second
            })
            .collect(),
        higher_is_better: true,
    };
    let latency = BarSeries {
        title: format!("p99 latency relative to {reference} (line = 1)"),
        values: cases
            .iter()
            .map(|(_, _, holdfast, reference)| holdfast.p99_us / reference.p99_us)
            .collect(),
        higher_is_better: false,
    };

    render(&labels, &throughput, &latency, file)
        .map_err(|error| anyhow!("cannot draw {}: {error}", file.display()))
}

fn render(
    labels: &[String],
    throughput: &BarSeries,
    latency: &BarSeries,
    file: &Path,
) -> Result<(), Box<dyn std::error::Error>> {
    let height = VERTICAL_MARGINS + ROW_HEIGHT * labels.len() as u32;
    let canvas = SVGBackend::new(file, (WIDTH, height)).into_drawing_area();
    canvas.fill(&WHITE)?;
    let (left, right) = canvas.split_horizontally(LABEL_WIDTH + (WIDTH - LABEL_WIDTH) * 6 / 10);
    draw_panel(&left, throughput, labels, LABEL_WIDTH)?;
    draw_panel(&right, latency, &[], 10)?;
    canvas.present()?;
    Ok(())
}

/// Draws one panel, with a line at 1 where both systems are equal.
fn draw_panel(
    area: &Canvas,
    bars: &BarSeries,
    labels: &[String],
    margin: u32,
) -> Result<(), Box<dyn std::error::Error>> {
    let rows = bars.values.len() as f64;
    let max_value = bars.values.iter().copied().fold(1.0, f64::max);
    let mut chart = ChartBuilder::on(area)
        .caption(&bars.title, (FONT, 16).into_font().color(&TEXT_COLOR))
        .margin(10)
        .x_label_area_size(30)
        .y_label_area_size(margin)
        // Put the first case on top, and leave space for the longest bar's label.
        .build_cartesian_2d(0.0..max_value * 1.2, rows..0.0)?;
    chart
        .configure_mesh()
        .disable_y_mesh()
        .disable_y_axis()
        .light_line_style(TRANSPARENT)
        .x_label_style((FONT, 12).into_font().color(&TEXT_COLOR))
        .draw()?;

    let rectangle = |length: f64, rows: Range<f64>, color: &RGBColor| {
        Rectangle::new([(0.0, rows.start), (length, rows.end)], color.filled())
    };
    for (row, value) in bars.values.iter().enumerate() {
        let row = row as f64;
        let color = if (*value >= 1.0) == bars.higher_is_better {
            &BETTER_COLOR
        } else {
            &WORSE_COLOR
        };
        chart.draw_series([rectangle(*value, row + 0.2..row + 0.8, color)])?;
        let value_style = (FONT, 13)
            .into_font()
            .color(&TEXT_COLOR)
            .pos(Pos::new(HPos::Left, VPos::Center));
        let value_label = EmptyElement::at((*value, row + 0.5))
            + Text::new(format!("{value:.2}"), (4, 0), value_style);
        chart.draw_series([value_label])?;
    }

    chart.draw_series([PathElement::new(
        [(1.0, 0.0), (1.0, rows)],
        TEXT_COLOR.stroke_width(1),
    )])?;
    for (row, label) in labels.iter().enumerate() {
        let (x, y) = chart.backend_coord(&(0.0, row as f64 + 0.5));
        let style = (FONT, 13)
            .into_font()
            .color(&TEXT_COLOR)
            .pos(Pos::new(HPos::Right, VPos::Center));
        area.draw(&Text::new(label.as_str(), (x - 8, y), style))?;
    }
    Ok(())
}
