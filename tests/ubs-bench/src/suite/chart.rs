//! Draws the benchmark report as an SVG chart. Each bar is the ratio of a result to its baseline, with marks for the
//! range of that ratio and for its target value.

use super::report::{Bound, Budget, Row};
use std::fmt::Write as _;

const WIDTH: f64 = 960.0;
const LINE: f64 = 20.0;
const TOP: f64 = 62.0;
/// The left edge of the bars, and the length of a bar with ratio 1. Bars are clipped at `RATIO_MAX`.
const LEFT: f64 = 430.0;
const UNIT: f64 = 200.0;
const RATIO_MAX: f64 = 2.4;

/// Returns an SVG chart of all rows that have a ratio of throughputs.
pub(super) fn draw(budgets: &[Budget], machine: &str) -> String {
    let rows: Vec<(&Budget, &Row)> = budgets
        .iter()
        .flat_map(|budget| budget.rows.iter().map(move |row| (budget, row)))
        .filter(|(_, row)| row.ratio.is_some() && row.bound == Bound::AtLeast)
        .collect();
    let lines = u32::try_from(rows.len()).unwrap_or(u32::MAX);
    let bottom = TOP + LINE * f64::from(lines);
    let mut svg = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{}" font-family="sans-serif" font-size="12">
<rect width="100%" height="100%" fill="white"/>
<text x="12" y="24" font-size="16">ublkstor: throughput, as a multiple of the peer's</text>
<text x="12" y="44" fill="gray">bar: median of pairs; line: their range; mark: the aim</text>
"#,
        bottom + 50.0
    );
    for (y, (budget, row)) in (0..lines).map(|n| TOP + LINE * f64::from(n)).zip(rows) {
        draw_row(&mut svg, y, budget, row);
    }
    let one = LEFT + UNIT;
    let _infallible = write!(
        svg,
        r#"<line x1="{one}" y1="{TOP}" x2="{one}" y2="{bottom}" stroke="black"/>
<text x="12" y="{}" font-size="10" fill="gray">{}</text>
</svg>
"#,
        bottom + 30.0,
        escaped(machine)
    );
    svg
}

fn draw_row(svg: &mut String, y: f64, budget: &Budget, row: &Row) {
    let Some(ratio) = row.ratio else { return };
    let x = |ratio: f64| LEFT + UNIT * ratio.clamp(0.0, RATIO_MAX);
    let middle = y + LINE / 2.0;
    let meets = row.aim.is_none_or(|aim| ratio.median >= aim);
    let color = if meets { "#4a8" } else { "#d95" };
    let _infallible = write!(
        svg,
        r#"<text x="12" y="{text}">{key} {name}</text>
<rect x="{LEFT}" y="{top}" width="{bar}" height="12" fill="{color}"/>
<line x1="{low}" y1="{middle}" x2="{high}" y2="{middle}" stroke="black"/>
<text x="{value_x}" y="{text}">{value:.2}</text>
"#,
        text = middle + 4.0,
        key = budget.key,
        name = escaped(&format!("{} / {}", row.name, budget.against)),
        top = middle - 6.0,
        bar = x(ratio.median) - LEFT,
        low = x(ratio.min),
        high = x(ratio.max),
        value_x = x(ratio.max) + 6.0,
        value = ratio.median,
    );
    if let Some(aim) = row.aim {
        let _infallible = writeln!(
            svg,
            r#"<rect x="{}" y="{}" width="2" height="16" fill="black"/>"#,
            x(aim),
            middle - 8.0
        );
    }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::suite::paired;

    #[test]
    fn rows_with_a_ratio_have_a_bar() {
        let row = Row {
            ratio: paired::ratio(&[1.5], &[1.0]),
            ..Row::new("randread 4k & more", Some(1.0), None)
        };
        let budget = Budget {
            rows: vec![row, Row::new("not compared", None, None)],
            ..Budget::absent("T1", "server", "SPDK", "")
        };
        let svg = draw(&[budget], "2 processors");
        assert!(svg.contains("T1 randread 4k &amp; more / SPDK"), "{svg}");
        assert!(
            svg.contains(r##"width="300" height="12" fill="#4a8""##),
            "{svg}"
        );
        assert!(!svg.contains("not compared"), "{svg}");
    }
}
