//! The output of `sprio`: each pending job's priority and its factors.
//!
//! The factor `LENT` is an addition to Slurm's. By default it gets a column only if it is above 0 for a listed job.

use gpun_core::{
    accounting::NORMAL,
    priority::{ONE, Weights},
    view::{Factors, PriorityView},
};

use super::options::Options;
use crate::{
    format::{
        CommandOutput, SortKey, compare_keys,
        job::NULL,
        letter_list,
        template::{Source, Template},
    },
    sacctmgr::limit::tres_name,
    text::weights,
};

/// The letter, header and description of each field. For a factor, the capital letter selects the weighted value.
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

const LONG_FORMAT: &str = "%.15i %9r %.8u %.8o %.10Y %.10S %.10A %.10B %.10F %.10J %.10P %.10n %.10Q %.11N %.20T";
const LONG_NORMALIZED_FORMAT: &str = "%.15i %9r %.8u %.8o %10y %10a %10b %10f %10j %10p %10n %10q %20t";

/// Returns the index in [`FIELDS`] of the field with this letter.
pub(super) fn by_letter(letter: char) -> Option<usize> {
    FIELDS.iter().position(|field| field.0 == letter)
}

/// Returns the output of `--helpformat`.
pub fn letters() -> String {
    letter_list(FIELDS.iter().map(|field| field.0))
}

/// Returns the weight and the value of the factor that a letter of either case names.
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

/// Returns the format of a factor's column: its plain value with `--norm`, its weighted value otherwise.
fn factor_column(options: &Options, letter: char, width: u8) -> String {
    if options.normalized { format!(" %{width}{letter}") } else { format!(" %.{width}{}", letter.to_ascii_uppercase()) }
}

/// Returns the format that applies without `--format`. Without `--long` it has only the factors that have a weight.
fn default_format(options: &Options, weights: &Weights, has_lent: bool) -> String {
    let lent = if has_lent { factor_column(options, 'l', 10) } else { String::new() };
    if options.long {
        return format!("{}{lent}", if options.normalized { LONG_NORMALIZED_FORMAT } else { LONG_FORMAT });
    }
    let user = if options.users.is_empty() { "" } else { " %.8u" };
    let priority = factor_column(options, 'y', 10);
    let site = if options.normalized { "" } else { " %.10S" };
    let weighted = "abfjpq".chars().filter(|letter| weight(*letter, weights).is_some_and(|weight| weight > 0));
    let factors: String = weighted.map(|letter| factor_column(options, letter, 10)).collect();
    let tres = if weights.has_tres() { factor_column(options, 't', 20) } else { String::new() };
    format!("%.15i %9r{user}{priority}{site}{factors}{tres}{lent}")
}

/// Formats a factor: weighted and rounded for a capital letter, and as a fraction with `decimals` places otherwise.
fn factor_text(letter: char, weight: f64, value: u64, decimals: usize) -> String {
    if letter.is_uppercase() {
        format!("{:.0}", weight * value as f64 / ONE as f64)
    } else {
        format!("{:.decimals$}", value as f64 / ONE as f64)
    }
}

/// Formats a field of the line that `--weights` prints.
fn weight_text(letter: char, weights: &Weights) -> String {
    match letter {
        'i' => "Weights".to_owned(),
        'S' => "1".to_owned(),
        't' | 'T' if !weights.has_tres() => NULL.to_owned(),
        't' | 'T' => weights::show_tres(weights),
        _ => weight(letter, weights).map_or_else(String::new, |weight| weight.to_string()),
    }
}

/// A line of output: a job in one partition.
struct Line<'a> {
    view: &'a PriorityView,
    factors: &'a Factors,
    weights: &'a Weights,
    cluster: &'a str,
}

impl Line<'_> {
    fn text(&self, letter: char) -> String {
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
                let mut parts = Vec::new();
                for ((tres, weight), value) in self.weights.tres_weights().zip(&self.factors.tres) {
                    if *value > 0 {
                        let text = factor_text(letter, weight as f64 / ONE as f64, *value, 2);
                        parts.push(format!("{}={text}", tres_name(tres)));
                    }
                }
                parts.join(",")
            }
            _ => {
                let (weight, value) = factor(letter, self.weights, self.factors).unwrap_or_default();
                factor_text(letter, weight.into(), value, 7)
            }
        }
    }

    fn key(&self, letter: char) -> SortKey {
        match letter {
            'i' => SortKey::unsigned(self.view.job.0.into()),
            'N' => SortKey::Number(self.view.nice.into()),
            'y' | 'Y' => SortKey::unsigned(self.view.priority.into()),
            't' | 'T' => {
                let all = self.weights.tres_weights().zip(&self.factors.tres);
                let points: f64 = all.map(|((_, weight), value)| weight as f64 / ONE as f64 * *value as f64).sum();
                SortKey::Number(points as i64)
            }
            _ => match factor(letter, self.weights, self.factors) {
                Some((_, value)) => SortKey::unsigned(value),
                None => SortKey::Text(self.text(letter)),
            },
        }
    }
}

fn is_selected(options: &Options, view: &PriorityView) -> bool {
    (options.jobs.is_empty() || options.jobs.contains(&view.job.0))
        && (options.partitions.is_empty() || options.partitions.contains(&view.partition))
        && (options.users.is_empty()
            || options.users.iter().any(|user| *user == view.user || user.parse() == Ok(view.uid)))
}

/// Returns the output of `sprio`. `views` must be sorted by job id, which is the default order.
pub fn report(options: &Options, views: &[PriorityView], weights: &Weights, cluster: &str) -> CommandOutput {
    let mut out = CommandOutput::default();
    if views.is_empty() && !options.jobs.is_empty() && !options.weights {
        out.stdout.push_str("Unable to find jobs matching user/id(s) specified\n");
        return out;
    }
    let no_factors = Factors::default();
    let mut lines = Vec::new();
    for view in views.iter().filter(|view| is_selected(options, view)) {
        let line = Line { view, factors: view.factors.as_ref().unwrap_or(&no_factors), weights, cluster };
        let keys: Vec<SortKey> = options.sort.iter().map(|field| line.key(field.letter)).collect();
        lines.push((keys, line));
    }
    lines.sort_by(|a, b| compare_keys(&a.0, &b.0, &options.sort));

    let has_lent = lines.iter().any(|(_, line)| line.factors.lent > 0);
    let format = options.format.clone().unwrap_or_else(|| default_format(options, weights, has_lent));
    let mut template = Template::letters(&format, by_letter);
    template.columns.retain(|column| matches!(column.source, Source::Field(_)));
    for letter in &template.unknown {
        out.stderr.push_str(&format!("sprio: error: Invalid job format specification: {letter}\n"));
    }
    if !options.no_header {
        template.line(&mut out.stdout, |index| FIELDS[index].1.to_owned());
    }
    if options.weights {
        template.line(&mut out.stdout, |index| weight_text(FIELDS[index].0, weights));
    } else {
        for (_, line) in &lines {
            template.line(&mut out.stdout, |index| line.text(FIELDS[index].0));
        }
    }
    out
}
