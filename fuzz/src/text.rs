//! Targets for Slurm's small languages, which users type on command lines and write in scripts.
//!
//! Where a value can be formatted, parsing the formatted text must return the same value.

use gpun_compat::{
    format::{sort_fields, template::Template},
    option::Context,
    scontrol::update,
    squeue::fields,
    submit::{directive, sbatch},
    text::{
        array, constraint, count, dependency, gres, hostlist::Hostlist, jobid, license, memory, moment, pattern,
        signal, time, tres,
    },
};
use jiff::tz::TimeZone;

/// The present for parsers that need one: 2026-12-01T04:04:44 UTC.
pub(crate) const NOW_S: i64 = 1_796_097_884;
/// The most names of a hostlist that are expanded. A short list may stand for far more.
const EXPANDED_MAX: usize = 2000;

fn lossy_text(data: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(data)
}

/// Checks that an `--array` value survives formatting, and that its short form keeps to its width.
pub(crate) fn array(data: &[u8]) {
    let Ok(spec) = array::parse(&lossy_text(data)) else { return };
    let shown = array::show(&spec.tasks);
    let reparsed = array::parse(&shown).map(|reparsed| reparsed.tasks.same_members(&spec.tasks));
    assert!(spec.tasks.is_empty() || reparsed == Ok(true), "{shown} does not parse to the original value");
    assert!(array::show_short(&spec.tasks, 64).len() <= 64 + "...".len());
}

/// Parses `--constraint`, and the other short values: licences, counts and signals.
pub(crate) fn constraint(data: &[u8]) {
    let text = lossy_text(data);
    let _ = constraint::parse(&text);
    let _ = license::parse(&text).map(|licenses| license::text(&licenses));
    let _ = license::parse_totals(&text);
    let _ = count::positive(&text, "nodes");
    let _ = count::nodes(&text);
    let _ = signal::parse(&text).map(signal::name);
    let _ = signal::parse_warning(&text);
}

/// Checks that a `--dependency` value survives formatting.
pub(crate) fn dependency(data: &[u8]) {
    let Ok(parsed) = dependency::parse(&lossy_text(data)) else { return };
    let _ = dependency::show(&parsed);
    let written = dependency::text(&parsed);
    assert_eq!(dependency::parse(&written), Ok(parsed), "{written} does not parse to the original value");
}

/// Extracts the directives of a batch script, with and without those of PBS.
pub(crate) fn directive(data: &[u8]) {
    for ignore_pbs in [false, true] {
        let _ = directive::extract(data, "job.sh", ignore_pbs);
    }
}

/// Parses the options of `sbatch`, with one argument on each line.
pub(crate) fn sbatch(data: &[u8]) {
    let args: Vec<String> = lossy_text(data).lines().map(str::to_owned).collect();
    let Ok(line) = sbatch::Line::parse(&args) else { return };
    let _ = line.peek(&Context { now_s: NOW_S, zone: &TimeZone::UTC, is_root: false });
}

/// Parses the formats of `-o` and `-O` and a sort order, and renders a line with each format.
pub(crate) fn format(data: &[u8]) {
    let text = lossy_text(data);
    for template in [Template::letters(&text, fields::by_letter), Template::names(&text, fields::by_name)] {
        let mut line = String::new();
        // Widths are bounded, so limiting the columns limits the length of the line.
        if template.columns.len() <= 16 {
            template.line(&mut line, |_| "value".to_owned());
            assert!(line.ends_with('\n'));
        }
        assert!(template.fields().count() <= template.columns.len());
    }
    let _ = sort_fields(&text);
}

/// Parses a list of GPUs, and checks that a `--gres` value survives formatting.
pub(crate) fn gres(data: &[u8]) {
    let text = lossy_text(data);
    let _ = gres::parse_of("gpu", &text);
    let Ok(list) = gres::parse(&text) else { return };
    let shown = gres::show(&list);
    // A list of one resource that is named `none` is written as no list at all.
    if !list.is_empty() && !shown.eq_ignore_ascii_case("none") {
        assert_eq!(gres::parse(&shown), Ok(list), "{shown} does not parse to the original value");
    }
}

/// Checks that a hostlist's length, formatting, membership test and sorting agree with its expanded names.
pub(crate) fn hostlist(data: &[u8]) {
    let Ok(mut list) = Hostlist::parse(&lossy_text(data)) else { return };
    let names: Vec<String> = list.iter().take(EXPANDED_MAX + 1).collect();
    if names.len() > EXPANDED_MAX {
        return;
    }
    assert_eq!(list.len(), names.len() as u64);
    let written = list.to_string();
    let reparsed = Hostlist::parse(&written).map(|reparsed| reparsed.iter().collect::<Vec<_>>());
    assert_eq!(reparsed.as_ref(), Ok(&names), "{written} does not parse to the original value");
    assert!(names.iter().all(|name| list.contains(name)), "{written} does not contain one of its own names");
    list.sort_unique();
    let mut sorted: Vec<String> = list.iter().collect();
    sorted.sort();
    let mut unique = names;
    unique.sort();
    unique.dedup();
    assert_eq!(sorted, unique);
}

/// Parses a list of job ids.
pub(crate) fn jobid(data: &[u8]) {
    let text = lossy_text(data);
    for part in jobid::split(&text) {
        let _ = jobid::parse(part).map(|selector| selector.reference());
    }
}

/// Checks that a memory size survives formatting.
pub(crate) fn memory(data: &[u8]) {
    let Ok(mib) = memory::parse_mib(&lossy_text(data)) else { return };
    // Slurm prints the suffixes P and E, but parses neither.
    assert!(mib >= 1 << 30 || memory::parse_mib(&memory::exact(mib)) == Ok(mib));
}

/// Parses the input as a time format and as a point in time, and formats the result.
pub(crate) fn moment(data: &[u8]) {
    let text = lossy_text(data);
    let style = moment::Style::from_env(Some(&text));
    let _ = moment::show(NOW_S, NOW_S, &TimeZone::UTC, &style);
    let Ok(at_s) = moment::parse(&text, NOW_S, &TimeZone::UTC) else { return };
    for style in [moment::Style::Standard, moment::Style::Relative] {
        let _ = moment::show(at_s, NOW_S, &TimeZone::UTC, &style);
    }
    let _ = moment::headline(at_s, &TimeZone::UTC);
}

/// Expands a file name pattern, and checks that the result's length is bounded.
pub(crate) fn pattern(data: &[u8]) {
    let text = lossy_text(data);
    let values = pattern::Values {
        job: 7,
        array_job: Some(5),
        array_task: Some(3),
        name: "name",
        user: "user",
        host: "host.domain",
        node: 0,
        task: 0,
        step: "batch",
    };
    // A `%` with its letter expands to at most a padded number or a name.
    assert!(pattern::expand(&text, &values).len() <= text.len() * 10 + 10);
    let _ = pattern::expand_shown(&text, &values);
}

/// Checks that a time limit survives formatting.
pub(crate) fn time(data: &[u8]) {
    let text = lossy_text(data);
    let _ = time::Limit::parse_zero_infinite(&text);
    let Ok(limit) = time::Limit::parse(&text) else { return };
    assert_eq!(time::Limit::parse(&limit.long()), Ok(limit.shown()));
    let _ = limit.short();
}

/// Parses a list of trackable resources.
pub(crate) fn tres(data: &[u8]) {
    let _ = tres::parse(&lossy_text(data));
}

/// Parses the arguments of `scontrol update`, with one on each line.
pub(crate) fn update(data: &[u8]) {
    let words: Vec<String> = lossy_text(data).lines().map(str::to_owned).collect();
    let _ = update::parse(&words, &Context { now_s: NOW_S, zone: &TimeZone::UTC, is_root: true });
}

/// Checks that a file for `srun --multi-prog` yields a command for each task. The first byte is the number of tasks.
pub(crate) fn multi_prog(data: &[u8]) {
    let Some((count, text)) = data.split_first() else { return };
    let text = String::from_utf8_lossy(text);
    if let Ok(commands) = gpun_compat::step::multi_prog::parse(&text, u32::from(*count)) {
        assert_eq!(commands.len(), usize::from(*count));
        assert!(commands.iter().all(|command| !command.is_empty()));
    }
}
