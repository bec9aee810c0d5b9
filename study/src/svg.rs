//! Figures as a picture: utilisation over time, waits, and what each lab lent and borrowed.

use std::fmt::Write as _;

use gpun_compat::text::printable::printable;

use crate::{figures::Figures, text::hours};

/// They are told apart with any kind of colour vision (Okabe and Ito). The last series gets the last.
const COLOURS: [&str; 3] = ["#999999", "#e69f00", "#0072b2"];
const LEFT: f64 = 110.0;
const WIDTH: f64 = 640.0;
const HEIGHT: f64 = 150.0;
/// From one panel to the next.
const PANEL: f64 = 225.0;
/// So many labs get a bar: those with most.
const LABS_MAX: usize = 20;
const WAITS: [(f64, &str); 6] =
    [(1.0, "1 s"), (60.0, "1 min"), (600.0, "10 min"), (3600.0, "1 h"), (86_400.0, "1 day"), (604_800.0, "1 week")];

#[derive(Default)]
struct Picture(String);

impl Picture {
    fn text(&mut self, (x, y): (f64, f64), style: &str, text: &str) {
        let escaped = |sign: char| match sign {
            '&' | '<' | '>' | '"' | '\'' => format!("&#{};", u32::from(sign)),
            // Not characters of XML.
            '\u{fffe}' | '\u{ffff}' => '\u{fffd}'.to_string(),
            _ => sign.to_string(),
        };
        let text: String = printable(text).chars().map(escaped).collect();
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

    /// A panel whose x and y go from 0 to 1.
    fn panel(
        &mut self,
        top: f64,
        title: &str,
        marks: &[(f64, String)],
        series: impl Iterator<Item = (&'static str, Vec<f64>)>,
    ) {
        let at = |x: f64, y: f64| (LEFT + x * WIDTH, top + (1.0 - y.min(1.0)) * HEIGHT);
        self.text((LEFT, top - 12.0), r#"font-weight="bold""#, title);
        for y in [0.0, 0.25, 0.5, 0.75, 1.0] {
            self.line("#dddddd", 1.0, [at(0.0, y), at(1.0, y)]);
            self.text((LEFT - 8.0, at(0.0, y).1 + 4.0), r#"text-anchor="end""#, &format!("{} %", y * 100.0));
        }
        for (x, name) in marks {
            self.text((at(*x, 0.0).0, top + HEIGHT + 18.0), r#"text-anchor="middle""#, name);
        }
        for (colour, values) in series {
            let last = values.len().saturating_sub(1).max(1) as f64;
            self.line(colour, 2.0, values.iter().enumerate().map(|(x, y)| at(x as f64 / last, *y)));
        }
    }

    fn key(&mut self, (x, y): (f64, f64), colour: &str, name: &str) {
        self.line(colour, 6.0, [(x, y - 4.0), (x + 18.0, y - 4.0)]);
        self.text((x + 24.0, y), "", name);
    }

    /// Bars to the right for what was lent, and below each for what was borrowed. Returns where they end.
    fn bars(&mut self, top: f64, title: &str, figures: &Figures) -> f64 {
        let mut labs: Vec<_> = figures.labs.iter().filter(|(_, lab)| lab.lent_ms + lab.borrowed_ms > 0).collect();
        labs.sort_by_key(|(_, lab)| std::cmp::Reverse(lab.lent_ms + lab.borrowed_ms));
        labs.truncate(LABS_MAX);
        let Some(most) = labs.iter().map(|(_, lab)| lab.lent_ms.max(lab.borrowed_ms)).max() else { return top - 30.0 };
        self.text((LEFT, top - 12.0), r#"font-weight="bold""#, title);
        let kinds = [("#009e73", "lent"), ("#cc79a7", "borrowed")];
        (0..).zip(kinds).for_each(|(at, (colour, name))| {
            self.key((LEFT + WIDTH - 170.0 + 75.0 * f64::from(at), top - 12.0), colour, name)
        });
        let mut y = top + 8.0;
        for (name, lab) in labs {
            self.text((LEFT - 8.0, y + 11.0), r#"text-anchor="end""#, &name.chars().take(14).collect::<String>());
            for (ms, (colour, _)) in [lab.lent_ms, lab.borrowed_ms].into_iter().zip(kinds) {
                let end = LEFT + (WIDTH - 50.0) * ms as f64 / most as f64;
                self.line(colour, 11.0, [(LEFT, y), (end, y)]);
                self.text((end + 6.0, y + 4.0), r#"font-size="11""#, &format!("{:.1}", hours(ms)));
                y += 13.0;
            }
            y += 8.0;
        }
        y
    }
}

/// Draws up to three sets of figures over each other, each with its name. The bars are those of the last.
pub fn draw(title: &str, series: &[(&str, &Figures)]) -> String {
    let mut picture = Picture::default();
    let coloured = || COLOURS[COLOURS.len().saturating_sub(series.len())..].iter().copied().zip(series);
    picture.text((LEFT, 26.0), r#"font-size="16" font-weight="bold""#, title);
    for (at, (colour, (name, _))) in (0..).zip(coloured()).filter(|_| series.len() > 1) {
        picture.key((LEFT + 110.0 * f64::from(at), 48.0), colour, name);
    }
    let mut bottom = 60.0;
    if let Some((name, last)) = series.last() {
        let length_s = last.until.since_s(last.from) as f64;
        let (each_s, unit) = [(86_400.0, "days"), (3600.0, "hours"), (60.0, "minutes")]
            .into_iter()
            .find(|(each_s, _)| length_s >= 3.0 * each_s)
            .unwrap_or((1.0, "seconds"));
        let (count, top) = (length_s / each_s, 90.0);
        let marks = (0..=count as u64)
            .step_by((count / 6.0).ceil().max(1.0) as usize)
            .map(|at| (at as f64 / count.max(1.0), at.to_string()));
        let lines = coloured().map(|(colour, (_, figures))| (colour, figures.utilisation_over_time()));
        picture.panel(top, &format!("{}s given to jobs, over {unit}", last.unit()), &marks.collect::<Vec<_>>(), lines);

        let longest = WAITS[WAITS.len() - 1].0.ln();
        let marks = WAITS.map(|(seconds, name)| (seconds.ln() / longest, name.to_owned()));
        let within = |figures: &Figures| {
            let (waits, all) =
                (&figures.total.waits_s, (figures.total.waits_s.len() as u64 + figures.total.waiting).max(1));
            let part = |at: u32| {
                waits.partition_point(|wait| *wait as f64 <= (longest * f64::from(at) / 100.0).exp()) as f64
                    / all as f64
            };
            (0..=100).map(part).collect()
        };
        let lines = coloured().map(|(colour, (_, figures))| (colour, within(figures)));
        picture.panel(top + PANEL, "Jobs that started within", &marks, lines);

        let of = if series.len() > 1 { format!(" ({name})") } else { String::new() };
        bottom = picture.bars(top + 2.0 * PANEL, &format!("{} hours{of}", last.unit()), last);
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"800\" height=\"{bottom:.0}\" viewBox=\"0 0 800 {bottom:.0}\" \
         font-family=\"sans-serif\" font-size=\"13\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{}</svg>\n",
        picture.0
    )
}
