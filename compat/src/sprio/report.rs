//! What `sprio` prints. The factor `LENT` is not Slurm's; it has a column only if a listed job has some of it.

use gpun_core::{
    accounting::NORMAL,
    priority::{ONE, Weights},
    view::{Factors, PriorityView},
};

use super::options::Options;
use crate::{
    format::{
        Key, Report, compare_keys,
        job::NULL,
        letter_list,
        template::{Source, Template},
    },
    sacctmgr::limit::tres_name,
    text::weights,
};

/// A letter of `--format`, its heading, and its meaning. Of a factor, the capital letter is the weighted value.
pub const FIELDS: &[(char, &str, &str)] = &[
    ('a', "AGE", "the factor of the time that it has waited"),
    ('A', "AGE", "the same, weighted"),
    ('b', "ASSOC", "the factor of its association's priority"),
    ('B', "ASSOC", "the same, weighted"),
    ('c', "CLUSTER", "the cluster's name"),
    ('f', "FAIRSHARE", "the factor of its user's rank in the fair tree"),
    ('F', "FAIRSHARE", "the same, weighted"),
    ('i', "JOBID", "its number"),
    ('j', "JOBSIZE", "the factor of its size"),
    ('J', "JOBSIZE", "the same, weighted"),
    ('n', "QOSNAME", "its quality of service"),
    ('N', "NICE", "its nice value"),
    ('o', "ACCOUNT", "its account"),
    ('p', "PARTITION", "the factor of its partition"),
    ('P', "PARTITION", "the same, weighted"),
    ('r', "PARTITION", "its partition"),
    ('S', "SITE", "always 0"),
    ('q', "QOS", "the factor of its quality of service"),
    ('Q', "QOS", "the same, weighted"),
    ('u', "USER", "its user"),
    ('y', "PRIORITY", "its priority, from 0 to 1"),
    ('Y', "PRIORITY", "its priority"),
    ('t', "TRES", "the factor of each resource that has a weight"),
    ('T', "TRES", "the same, weighted"),
    ('l', "LENT", "the factor of the GPU time that its lab has lent"),
    ('L', "LENT", "the same, weighted"),
];

const LONG: &str = "%.15i %9r %.8u %.8o %.10Y %.10S %.10A %.10B %.10F %.10J %.10P %.10n %.10Q %.11N %.20T";
const LONG_NORMALIZED: &str = "%.15i %9r %.8u %.8o %10y %10a %10b %10f %10j %10p %10n %10q %20t";

/// The place of a letter in [`FIELDS`].
pub(super) fn place(letter: char) -> Option<usize> {
    FIELDS.iter().position(|field| field.0 == letter)
}

/// What `--helpformat` prints.
pub fn letters() -> String {
    letter_list(FIELDS.iter().map(|field| field.0))
}

/// The weight and the value of the factor that a letter of either case stands for.
fn factor(letter: char, weights: &Weights, factors: &Factors) -> Option<(u32, u64)> {
    Some(match letter.to_ascii_lowercase() {
        'a' => (weights.age, factors.age),
        'b' => (weights.association, factors.association),
        'f' => (weights.fairshare, factors.fairshare),
        'j' => (weights.job_size, factors.job_size),
        'p' => (weights.partition, factors.partition),
        'q' => (weights.qos, factors.qos),
        'l' => (weights.lent, factors.lent),
        _ => return None,
    })
}

fn weight(letter: char, weights: &Weights) -> Option<u32> {
    factor(letter, weights, &Factors::default()).map(|(weight, _)| weight)
}

/// The format without `--format`. The short one has only the factors that have a weight.
fn usual_format(asked: &Options, weights: &Weights, has_lent: bool) -> String {
    let column = |letter: char, width: u8| match asked.normalized {
        true => format!(" %{width}{letter}"),
        false => format!(" %.{width}{}", letter.to_ascii_uppercase()),
    };
    let lent = if has_lent { column('l', 10) } else { String::new() };
    if asked.long {
        return format!("{}{lent}", if asked.normalized { LONG_NORMALIZED } else { LONG });
    }
    let user = if asked.users.is_empty() { "" } else { " %.8u" };
    let site = if asked.normalized { "" } else { " %.10S" };
    let weighted = "abfjpq".chars().filter(|letter| weight(*letter, weights) > Some(0));
    let factors: String = weighted.map(|letter| column(letter, 10)).collect();
    let tres = if weights.tres.is_empty() { String::new() } else { column('t', 20) };
    format!("%.15i %9r{user}{}{site}{factors}{tres}{lent}", column('y', 10))
}

/// A field in the line of `--weights`.
fn weight_text(letter: char, weights: &Weights) -> String {
    match letter {
        'i' => "Weights".to_owned(),
        'S' => "1".to_owned(),
        't' | 'T' if weights.tres.is_empty() => NULL.to_owned(),
        't' | 'T' => weights::show(&weights.tres),
        _ => weight(letter, weights).map_or_else(String::new, |weight| weight.to_string()),
    }
}

/// A job in one partition.
struct Line<'a> {
    view: &'a PriorityView,
    factors: &'a Factors,
    weights: &'a Weights,
    cluster: &'a str,
}

impl Line<'_> {
    fn text(&self, letter: char) -> String {
        let number = |weight: u32, value: u64, decimals: usize| match letter.is_uppercase() {
            true => format!("{:.0}", f64::from(weight) * value as f64 / ONE as f64),
            false => format!("{:.decimals$}", value as f64 / ONE as f64),
        };
        let view = self.view;
        match letter {
            'c' => self.cluster.to_owned(),
            'i' => view.job.to_string(),
            'n' => view.qos.as_deref().unwrap_or(NORMAL).to_owned(),
            'N' => view.nice.to_string(),
            'o' => view.account.as_deref().unwrap_or(NULL).to_owned(),
            'r' => view.partition.clone(),
            'u' => view.user.clone(),
            'y' => format!("{:.14}", f64::from(view.priority) / f64::from(u32::MAX)),
            'Y' => view.priority.to_string(),
            't' | 'T' => {
                let all = self.weights.tres.iter().zip(&self.factors.tres).filter(|(_, value)| **value > 0);
                let all =
                    all.map(|((tres, weight), value)| format!("{}={}", tres_name(tres), number(*weight, *value, 2)));
                all.collect::<Vec<_>>().join(",")
            }
            _ => {
                let (weight, value) = factor(letter, self.weights, self.factors).unwrap_or_default();
                number(weight, value, 7)
            }
        }
    }

    fn key(&self, letter: char) -> Key {
        let number = |value: u64| Key::Number(i64::try_from(value).unwrap_or(i64::MAX));
        match letter {
            'i' => number(self.view.job.0.into()),
            'N' => Key::Number(self.view.nice.into()),
            'y' | 'Y' => number(self.view.priority.into()),
            't' | 'T' => {
                let all = self.weights.tres.iter().zip(&self.factors.tres);
                number(all.map(|((_, weight), value)| u64::from(*weight) * value).sum())
            }
            _ => match factor(letter, self.weights, self.factors) {
                Some((_, value)) => number(value),
                None => Key::Text(self.text(letter)),
            },
        }
    }
}

fn is_asked(asked: &Options, view: &PriorityView) -> bool {
    (asked.jobs.is_empty() || asked.jobs.contains(&view.job.0))
        && (asked.partitions.is_empty() || asked.partitions.contains(&view.partition))
        && (asked.users.is_empty() || asked.users.iter().any(|user| *user == view.user || user.parse() == Ok(view.uid)))
}

/// The listing of these priorities, which are in the order of their jobs' numbers.
pub fn report(asked: &Options, views: &[PriorityView], weights: &Weights, cluster: &str) -> Report {
    let mut out = Report::default();
    if views.is_empty() && !asked.jobs.is_empty() && !asked.weights {
        out.stdout.push_str("Unable to find jobs matching user/id(s) specified\n");
        return out;
    }
    let none = Factors::default();
    let line = |view| Line { view, factors: view.factors.as_ref().unwrap_or(&none), weights, cluster };
    let keyed = |line| (asked.sort.iter().map(|field| Line::key(&line, field.letter)).collect::<Vec<_>>(), line);
    let mut lines: Vec<_> = views.iter().filter(|view| is_asked(asked, view)).map(line).map(keyed).collect();
    lines.sort_by(|a, b| compare_keys(&a.0, &b.0, &asked.sort));

    let has_lent = lines.iter().any(|(_, line)| line.factors.lent > 0);
    let format = asked.format.clone().unwrap_or_else(|| usual_format(asked, weights, has_lent));
    let mut template = Template::letters(&format, place);
    template.columns.retain(|column| matches!(column.source, Source::Field(_)));
    for letter in &template.unknown {
        out.stderr.push_str(&format!("sprio: error: Invalid job format specification: {letter}\n"));
    }
    if !asked.no_header {
        template.line(&mut out.stdout, |at| FIELDS[at].1.to_owned());
    }
    if asked.weights {
        template.line(&mut out.stdout, |at| weight_text(FIELDS[at].0, weights));
    } else {
        lines.iter().for_each(|(_, line)| template.line(&mut out.stdout, |at| line.text(FIELDS[at].0)));
    }
    out
}
