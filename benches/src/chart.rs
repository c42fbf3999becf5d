//! Draws the results as an SVG bar chart for the guide.

use std::fmt::Write;

use crate::table::Row;

/// A table row's bar in the chart.
pub struct Bar {
    /// Names the metric and which direction is better. Consecutive bars with the same title form a group.
    title: &'static str,
    length: f64,
    label: String,
}

impl Bar {
    pub fn new(title: &'static str, length: f64, label: String) -> Self {
        Self { title, length, label }
    }
}

/// Draws the rows that have a bar. The SVG supports light and dark colour schemes.
pub fn draw(rows: &[Row]) -> String {
    let bars: Vec<_> = rows.iter().filter_map(|row| Some((row, row.bar.as_ref()?))).collect();
    let (mut body, mut y) = (String::new(), 0);
    for group in bars.chunk_by(|(_, one), (_, other)| one.title == other.title) {
        y += TITLE_HEIGHT;
        writeln!(
            body,
            "<text x=\"{MARGIN}\" y=\"{y}\" class=\"title\">{}</text>",
            group[0].1.title
        )
        .expect(NEVER_FAILS);
        let longest = group.iter().map(|(_, bar)| bar.length).fold(f64::MIN_POSITIVE, f64::max);
        for (row, bar) in group {
            y += LINE_HEIGHT;
            let class = if row.contender.starts_with("redlatch") { "ours" } else { "other" };
            let width = (bar.length / longest * f64::from(MAX_BAR_WIDTH)).max(1.0);
            writeln!(
                body,
                "<text x=\"{NAMES_X}\" y=\"{y}\" text-anchor=\"end\">{}</text>\n\
                 <rect class=\"{class}\" x=\"{BARS_X}\" y=\"{}\" width=\"{width:.0}\" height=\"12\" rx=\"2\"/>\n\
                 <text x=\"{:.0}\" y=\"{y}\" class=\"small\">{}</text>",
                row.contender,
                y - 11,
                f64::from(BARS_X) + width + 6.0,
                bar.label,
            )
            .expect(NEVER_FAILS);
        }
        y += GAP;
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"820\" height=\"{y}\" viewBox=\"0 0 820 {y}\" role=\"img\">\n\
         <title>What locks cost, by contender</title>\n{STYLE}\n\
         <rect class=\"card\" x=\"0.5\" y=\"0.5\" width=\"819\" height=\"{}\" rx=\"8\"/>\n{body}</svg>\n",
        y - 1
    )
}

const NEVER_FAILS: &str = "writing to a string does not fail";
const MARGIN: u32 = 20;
const NAMES_X: u32 = 190;
const BARS_X: u32 = 200;
const MAX_BAR_WIDTH: u32 = 480;
const TITLE_HEIGHT: u32 = 30;
const LINE_HEIGHT: u32 = 20;
const GAP: u32 = 12;
/// Uses the same colours as the guide's other diagrams.
const STYLE: &str = "\
<style>
  text { font: 13px system-ui, \"Segoe UI\", Helvetica, Arial, sans-serif; fill: #1f2328 }
  .title { font-size: 14px; font-weight: 600 }
  .small { font-size: 12px; fill: #59636e }
  .card { fill: #ffffff; stroke: #d0d7de }
  .ours { fill: #54aeff }
  .other { fill: #d0d7de }
  @media (prefers-color-scheme: dark) {
    text { fill: #e6edf3 }
    .small { fill: #9198a1 }
    .card { fill: #151b23; stroke: #3d444d }
    .ours { fill: #1f6feb }
    .other { fill: #3d444d }
  }
</style>";
