//! Draws figures as an SVG picture with three panels: utilisation over time, waits, and what each lab lent and
//! borrowed. The picture of a simulation also compares its arms, with their ranges over the seeds.

use std::fmt::Write as _;

use gpun_compat::text::printable::printable;

use crate::{
    arms::ArmResult,
    figures::Figures,
    measures::{Measure, Quantity},
    seeds::SeedResult,
    text::{format_mean, format_range, hours},
};

/// The colours of the series, from Okabe and Ito's palette, which suits every kind of colour vision. Of up to three
/// series, the last always gets the last colour.
const COLOURS: [&str; 3] = ["#999999", "#e69f00", "#0072b2"];
const FURTHER_COLOURS: [&str; 2] = ["#d55e00", "#009e73"];
/// The room for the figures to the right of an arm's bar.
const BAR_LABEL_WIDTH: f64 = 170.0;
/// The left edge of the panels. All lengths are in pixels.
const LEFT: f64 = 110.0;
const PANEL_WIDTH: f64 = 640.0;
const PANEL_HEIGHT: f64 = 150.0;
/// The distance from the top of one panel to the top of the next.
const PANEL_SPACING: f64 = 225.0;
/// The most labs that get bars. Those that lent and borrowed most are chosen.
const LABS_MAX: usize = 20;
/// The marks on the logarithmic axis of the waits, in seconds.
const WAIT_MARKS: [(f64, &str); 6] =
    [(1.0, "1 s"), (60.0, "1 min"), (600.0, "10 min"), (3600.0, "1 h"), (86_400.0, "1 day"), (604_800.0, "1 week")];

/// The SVG elements that have been drawn so far.
#[derive(Default)]
struct Picture(String);

impl Picture {
    fn text(&mut self, (x, y): (f64, f64), style: &str, text: &str) {
        let text = escape(text);
        let _ = writeln!(self.0, r#"<text x="{x:.1}" y="{y:.1}" {style}>{text}</text>"#);
    }

    fn line(&mut self, colour: &str, width: f64, points: impl IntoIterator<Item = (f64, f64)>) {
        let points: Vec<String> = points.into_iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
        let _ = writeln!(
            self.0,
            r#"<polyline fill="none" stroke="{colour}" stroke-width="{width}" points="{}"/>"#,
            points.join(" ")
        );
    }

    /// Draws a line chart whose axes go from 0 to 1. `marks` label the x axis, and each series is spread evenly over
    /// it.
    fn panel(
        &mut self,
        top: f64,
        title: &str,
        marks: &[(f64, String)],
        series: impl Iterator<Item = (&'static str, Vec<f64>)>,
    ) {
        self.text((LEFT, top - 12.0), r#"font-weight="bold""#, title);
        for y in [0.0, 0.25, 0.5, 0.75, 1.0] {
            self.line("#dddddd", 1.0, [panel_point(top, 0.0, y), panel_point(top, 1.0, y)]);
            self.text(
                (LEFT - 8.0, panel_point(top, 0.0, y).1 + 4.0),
                r#"text-anchor="end""#,
                &format!("{} %", y * 100.0),
            );
        }
        for (x, name) in marks {
            self.text((panel_point(top, *x, 0.0).0, top + PANEL_HEIGHT + 18.0), r#"text-anchor="middle""#, name);
        }
        for (colour, values) in series {
            let last = values.len().saturating_sub(1).max(1) as f64;
            self.line(colour, 2.0, values.iter().enumerate().map(|(x, y)| panel_point(top, x as f64 / last, *y)));
        }
    }

    /// Draws one entry of a legend.
    fn key(&mut self, (x, y): (f64, f64), colour: &str, name: &str) {
        self.line(colour, 6.0, [(x, y - 4.0), (x + 18.0, y - 4.0)]);
        self.text((x + 24.0, y), "", name);
    }

    /// Draws two bars for each lab, for the time that it lent and borrowed. Returns the y at which the picture ends.
    fn bars(&mut self, top: f64, title: &str, figures: &Figures) -> f64 {
        let mut labs: Vec<_> = figures.labs.iter().filter(|(_, lab)| lab.lent_ms + lab.borrowed_ms > 0).collect();
        labs.sort_by_key(|(_, lab)| std::cmp::Reverse(lab.lent_ms + lab.borrowed_ms));
        labs.truncate(LABS_MAX);
        let Some(longest_ms) = labs.iter().map(|(_, lab)| lab.lent_ms.max(lab.borrowed_ms)).max() else {
            return top - 30.0;
        };
        self.text((LEFT, top - 12.0), r#"font-weight="bold""#, title);
        let kinds = [("#009e73", "lent"), ("#cc79a7", "borrowed")];
        for (index, (colour, name)) in (0..).zip(kinds) {
            self.key((LEFT + PANEL_WIDTH - 170.0 + 75.0 * f64::from(index), top - 12.0), colour, name);
        }
        let mut y = top + 8.0;
        for (name, lab) in labs {
            self.text((LEFT - 8.0, y + 11.0), r#"text-anchor="end""#, &name.chars().take(14).collect::<String>());
            for (ms, (colour, _)) in [lab.lent_ms, lab.borrowed_ms].into_iter().zip(kinds) {
                let end = LEFT + (PANEL_WIDTH - 50.0) * ms as f64 / longest_ms as f64;
                self.line(colour, 11.0, [(LEFT, y), (end, y)]);
                self.text((end + 6.0, y + 4.0), r#"font-size="11""#, &format!("{:.1}", hours(ms)));
                y += 13.0;
            }
            y += 8.0;
        }
        y
    }

    /// Draws the utilisation of each series over time. The period and the unit are those of `last`.
    fn utilisation_panel(&mut self, top: f64, series: &[(&str, &Figures)], last: &Figures) {
        let length_s = last.until.since_s(last.from) as f64;
        // The axis uses the largest unit of which the period has at least three.
        let (unit_s, unit) = [(86_400.0, "days"), (3600.0, "hours"), (60.0, "minutes")]
            .into_iter()
            .find(|(unit_s, _)| length_s >= 3.0 * unit_s)
            .unwrap_or((1.0, "seconds"));
        let length = length_s / unit_s;
        let step = (length / 6.0).ceil().max(1.0) as usize;
        let marks: Vec<_> =
            (0..=length as u64).step_by(step).map(|mark| (mark as f64 / length.max(1.0), mark.to_string())).collect();
        let lines =
            colours(series.len()).zip(series).map(|(colour, (_, figures))| (colour, figures.utilisation_over_time()));
        self.panel(top, &format!("{}s given to jobs, over {unit}", last.unit()), &marks, lines);
    }

    /// Draws the distribution of the waits of each series, on a logarithmic axis.
    fn waits_panel(&mut self, top: f64, series: &[(&str, &Figures)]) {
        let (longest_s, _) = WAIT_MARKS[WAIT_MARKS.len() - 1];
        let ln_longest = longest_s.ln();
        let marks = WAIT_MARKS.map(|(seconds, name)| (seconds.ln() / ln_longest, name.to_owned()));
        let lines = colours(series.len())
            .zip(series)
            .map(|(colour, (_, figures))| (colour, started_within(figures, ln_longest)));
        self.panel(top, "Jobs that started within", &marks, lines);
    }

    /// Draws a bar for each arm's mean, and a line for its range over the seeds. Returns the y at which they end.
    fn arm_bars(&mut self, top: f64, title: &str, seeds: &[&[ArmResult]], measure: Measure, quantity: Quantity) -> f64 {
        let runs = seeds.first().copied().unwrap_or_default();
        let spreads: Vec<_> = (0..runs.len()).map(|index| measure.spread(seeds, index)).collect();
        let greatest = spreads.iter().flatten().map(|spread| spread.max).fold(0.0, f64::max);
        let scale = if greatest > 0.0 { (PANEL_WIDTH - BAR_LABEL_WIDTH) / greatest } else { 0.0 };
        self.text((LEFT, top - 12.0), r#"font-weight="bold""#, title);
        let mut y = top + 8.0;
        for ((run, colour), spread) in runs.iter().zip(colours(runs.len())).zip(spreads) {
            let Some(spread) = spread else { continue };
            self.text((LEFT - 8.0, y + 4.0), r#"text-anchor="end""#, run.name);
            self.line(colour, 14.0, [(LEFT, y), (LEFT + scale * spread.mean, y)]);
            let mut label = format_mean(spread, quantity);
            if seeds.len() > 1 {
                self.line("#000000", 2.0, [(LEFT + scale * spread.min, y), (LEFT + scale * spread.max, y)]);
                label = format!("{label} ({})", format_range(spread, quantity));
            }
            self.text((LEFT + scale * spread.max + 6.0, y + 4.0), r#"font-size="11""#, &label);
            y += 20.0;
        }
        y
    }

    /// Draws the title and the three panels. Returns the y at which they end.
    fn panels(&mut self, title: &str, series: &[(&str, &Figures)]) -> f64 {
        self.text((LEFT, 26.0), r#"font-size="16" font-weight="bold""#, title);
        if series.len() > 1 {
            for (index, (colour, (name, _))) in (0..).zip(colours(series.len()).zip(series)) {
                self.key((LEFT + 110.0 * f64::from(index), 48.0), colour, name);
            }
        }
        let Some((name, last)) = series.last() else { return 60.0 };
        let top = 90.0;
        self.utilisation_panel(top, series, last);
        self.waits_panel(top + PANEL_SPACING, series);
        let suffix = if series.len() > 1 { format!(" ({name})") } else { String::new() };
        self.bars(top + 2.0 * PANEL_SPACING, &format!("{} hours{suffix}", last.unit()), last)
    }

    /// Returns the document of a picture that ends at `bottom`.
    fn finish(self, bottom: f64) -> String {
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"800\" height=\"{bottom:.0}\" viewBox=\"0 0 800 {bottom:.0}\" \
             font-family=\"sans-serif\" font-size=\"13\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{}</svg>\n",
            self.0
        )
    }
}

/// Returns text that is safe inside an XML element.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in printable(text).chars() {
        match character {
            '&' | '<' | '>' | '"' | '\'' => escaped.push_str(&format!("&#{};", u32::from(character))),
            // XML does not allow these two, even as references.
            '\u{fffe}' | '\u{ffff}' => escaped.push(char::REPLACEMENT_CHARACTER),
            _ => escaped.push(character),
        }
    }
    escaped
}

/// Converts a point of the panel at `top`, with coordinates from 0 to 1, to pixels.
fn panel_point(top: f64, x: f64, y: f64) -> (f64, f64) {
    (LEFT + x * PANEL_WIDTH, top + (1.0 - y.min(1.0)) * PANEL_HEIGHT)
}

/// Returns the colours for `count` series.
fn colours(count: usize) -> impl Iterator<Item = &'static str> {
    COLOURS.into_iter().skip(COLOURS.len().saturating_sub(count)).chain(FURTHER_COLOURS)
}

/// Returns the fraction of jobs that started within each of 101 waits, whose logarithms go from 0 to `ln_longest`.
///
/// Jobs that are still waiting count as not started.
fn started_within(figures: &Figures, ln_longest: f64) -> Vec<f64> {
    let waits = &figures.total.waits_s;
    let jobs = (waits.len() as u64 + figures.total.waiting).max(1);
    let mut fractions = Vec::new();
    for step in 0..=100_u32 {
        let limit_s = (ln_longest * f64::from(step) / 100.0).exp();
        let started = waits.partition_point(|wait| *wait as f64 <= limit_s);
        fractions.push(started as f64 / jobs as f64);
    }
    fractions
}

/// Draws up to four sets of figures over each other, each with its name. The bars are those of the last.
pub fn draw(title: &str, series: &[(&str, &Figures)]) -> String {
    let mut picture = Picture::default();
    let bottom = picture.panels(title, series);
    picture.finish(bottom)
}

/// Draws the arms of the first seed as [`draw`] does, and below them their lost work and utilisation over all seeds.
pub fn draw_study(title: &str, results: &[SeedResult]) -> String {
    let Some(first) = results.first() else { return draw(title, &[]) };
    let series: Vec<_> = first.arms.iter().map(|run| (run.name, &run.figures)).collect();
    let mut picture = Picture::default();
    let mut bottom = picture.panels(title, &series);
    let mut suffix = String::new();
    if results.len() > 1 {
        picture.text((LEFT + PANEL_WIDTH, 48.0), r#"text-anchor="end""#, &format!("with the seed {}", first.seed));
        suffix = format!(": mean and range of {} seeds", results.len());
    }
    let seeds = SeedResult::arms_of_each(results);
    let unit = first.arms.first().map_or("GPU", |run| run.figures.unit());
    let comparisons = [
        (format!("{unit} hours lost{suffix}"), Measure::LostHours, Quantity::Hours),
        (
            format!("Utilisation without lost work and checkpoints{suffix}"),
            Measure::UsefulUtilisation,
            Quantity::Fraction,
        ),
    ];
    for (heading, measure, quantity) in comparisons {
        bottom = picture.arm_bars(bottom + 36.0, &heading, &seeds, measure, quantity);
    }
    picture.finish(bottom)
}
