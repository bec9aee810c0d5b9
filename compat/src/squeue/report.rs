//! Selects, sorts and prints the jobs that `squeue` lists.
//!
//! A queue can be long, so a [`Listing`] keeps no records. It formats each job as it is added and stores the line with
//! a sort key of plain bytes. Such [`Lines`] can be made in pieces by one listing and handed to another, which sorts
//! them without knowing the jobs. For the default format, the controller makes the lines and `squeue` only sorts them.

use std::collections::BTreeMap;

use gpun_core::{
    JobId,
    job::{ArrayRole, Job, JobState},
    view::{JobView, PriorityView},
};

use super::{
    fields::{FIELDS, by_letter, by_name, key},
    options::Options,
};
use crate::{
    format::{
        CommandOutput, FormatContext, SortField, SortKey, job::JobRow, letter_list, name_list, sort_fields,
        template::Template,
    },
    names::job_state,
    option::List,
    text::{jobid::Selector, moment},
};

const DEFAULT_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG_FORMAT: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const START_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";
const STATE_ONLY_FORMAT: &str = "%.18i %.2t";
const DEFAULT_SORT: &str = "P,t,-p";
const START_SORT: &str = "S";

/// The uids that `--me` and `--user` refer to.
#[derive(Debug, Clone, Copy)]
pub struct Caller<'a> {
    pub uid: u32,
    /// The uids of the users that `--user` names.
    pub users: &'a [u32],
}

/// Returns whether a job passes the filters of the options, except for `--jobs`.
pub fn matches(view: &JobView, options: &Options, caller: Caller<'_>) -> bool {
    let job: &Job = &view.job;
    let spec = &job.spec;
    let row = JobRow::new(view);
    options.states.matches(job)
        && (!options.me || job.owner.uid == caller.uid)
        && (!options.not_me || job.owner.uid != caller.uid)
        && (options.users.is_empty() || caller.users.contains(&job.owner.uid))
        && passes_filter(&options.accounts, spec.account.as_deref())
        && passes_filter(&options.names, Some(&spec.name))
        && options.reservation.as_ref().is_none_or(|name| spec.reservation.as_ref() == Some(name))
        && (options.licenses.is_empty() || spec.licenses.iter().any(|license| options.licenses.contains(&license.name)))
        && (options.qos.is_empty() || options.qos.contains(&crate::format::job::qos(&row)))
        && (options.partitions.is_empty() || is_in_any_partition(&row, &options.partitions))
        && (options.nodes.is_empty() || (row.has_run() && view.nodes.iter().any(|n| options.nodes.contains(n))))
        // Only pending jobs have an expected start.
        && (!options.start || job.state == JobState::Pending)
}

fn passes_filter(wanted: &[String], value: Option<&str>) -> bool {
    wanted.is_empty() || wanted.iter().any(|entry| Some(entry.as_str()) == value)
}

fn is_in_any_partition(row: &JobRow<'_>, wanted: &[String]) -> bool {
    row.partition().split(',').any(|partition| wanted.iter().any(|name| name == partition))
}

/// Returns the rows of one record: the whole record, each task with `--array`, or the tasks that `--jobs` names.
fn selected_rows<'a>(view: &'a JobView, options: &Options) -> Vec<JobRow<'a>> {
    let Some(selectors) = &options.jobs else {
        return all_rows(view, options);
    };
    let job = &view.job;
    let matching: Vec<&Selector> = selectors.iter().filter(|selector| refers_to(selector, job)).collect();
    if matching.is_empty() {
        return Vec::new();
    }
    // A selector's tasks restrict the rows only if it names the job by the id of its array.
    let array_id = job.array_id().unwrap_or(job.id).0;
    if matching.iter().any(|selector| selector.tasks.is_none() || selector.job != array_id) {
        return all_rows(view, options);
    }
    match &job.array {
        Some(ArrayRole::Waiting { tasks }) => {
            let wanted = tasks.iter().filter(|task| selects_task(&matching, *task));
            wanted.map(|task| JobRow { view, task: Some(task) }).collect()
        }
        Some(ArrayRole::Task { task, .. }) if !selects_task(&matching, *task) => Vec::new(),
        Some(ArrayRole::Task { .. }) | None => vec![JobRow::new(view)],
    }
}

/// Returns the row of the whole record or, with `--array`, a row for each of its pending tasks.
fn all_rows<'a>(view: &'a JobView, options: &Options) -> Vec<JobRow<'a>> {
    match &view.job.array {
        Some(ArrayRole::Waiting { tasks }) if options.array => {
            tasks.iter().map(|task| JobRow { view, task: Some(task) }).collect()
        }
        _ => vec![JobRow::new(view)],
    }
}

/// Returns whether a selector names the job itself, its array or its heterogeneous job.
fn refers_to(selector: &Selector, job: &Job) -> bool {
    let names_job = selector.job == job.id.0 && selector.component.is_none();
    let names_array = job.array_id().is_some_and(|array| array.0 == selector.job);
    let names_component = job.het.is_some_and(|het| {
        het.leader.0 == selector.job && selector.component.is_none_or(|wanted| wanted == het.offset)
    });
    names_job || names_array || names_component
}

fn selects_task(selectors: &[&Selector], task: u32) -> bool {
    selectors.iter().any(|selector| selector.tasks.as_ref().is_some_and(|tasks| tasks.contains(task)))
}

/// Returns the format that the options select.
pub fn template(options: &Options) -> Template {
    if let Some(names) = &options.long_format {
        return Template::names(names, by_name);
    }
    let letters = match &options.format {
        Some(given) => given,
        None if options.only_job_state => STATE_ONLY_FORMAT,
        None if options.start => START_FORMAT,
        None if options.long => LONG_FORMAT,
        None => DEFAULT_FORMAT,
    };
    if letters == "%all" {
        let all: Vec<String> = FIELDS.iter().filter_map(|f| f.letter).map(|c| format!("%{c}")).collect();
        return Template::letters(&all.join("|"), by_letter);
    }
    Template::letters(letters, by_letter)
}

/// Returns the output of `squeue` for these records.
pub fn report(views: &[JobView], options: &Options, caller: Caller<'_>, shown: &FormatContext<'_>) -> CommandOutput {
    let mut listing = Listing::new(options, caller);
    for view in views {
        listing.add(view, shown);
    }
    listing.finish(shown)
}

/// A listing that is being built. It keeps only the lines of each record, so a long queue costs only its text.
pub struct Listing<'a> {
    options: &'a Options,
    caller: Caller<'a>,
    template: Template,
    sort_fields: Vec<SortField>,
    /// The first letter of `--sort` that cannot be sorted by. If there is one, no job is listed.
    unsortable: Option<char>,
    lines: Lines,
    /// Lines that other listings have made.
    received: Vec<Lines>,
    /// The priority of each pending job in each of its partitions, for `--priority`.
    priorities: BTreeMap<(JobId, String), u32>,
}

/// Formatted lines with their sort keys, not yet sorted.
#[derive(Debug, Default)]
pub struct Lines {
    /// The lines, concatenated.
    pub text: String,
    /// The lines' keys, concatenated. Keys compare bytewise in the order of the listing.
    pub keys: Vec<u8>,
    /// Two offsets for each line: the end of its key in `keys`, then the end of its text in `text`.
    pub ends: Vec<u64>,
}

/// Encodes a number so that the bytes compare as the numbers do.
fn ordered_bytes(number: i64) -> [u8; 8] {
    (number ^ i64::MIN).to_be_bytes()
}

impl Lines {
    fn add_key(&mut self, key: &SortKey, reverse: bool) {
        let start = self.keys.len();
        match key {
            SortKey::Number(number) => self.keys.extend(ordered_bytes(*number)),
            SortKey::Pair(first, second) => {
                self.keys.extend([ordered_bytes(*first), ordered_bytes(*second)].as_flattened())
            }
            // UTF-8 has no byte 255, so adding 1 frees 0 as a terminator, which sorts a text before its extensions.
            SortKey::Text(text) => self.keys.extend(text.bytes().map(|byte| byte + 1).chain([0])),
        }
        if reverse {
            for byte in &mut self.keys[start..] {
                *byte = !*byte;
            }
        }
    }

    /// Returns each key with its line. Stops at the first pair of offsets that is invalid. The offsets may have come
    /// from the controller, so a wrong one must not cause a panic.
    fn rows(&self) -> impl Iterator<Item = (&[u8], &str)> {
        self.ends.as_chunks().0.iter().scan([0, 0], |starts, ends: &[u64; 2]| {
            let ends = ends.map(|end| usize::try_from(end).unwrap_or(usize::MAX));
            let [key_start, line_start] = std::mem::replace(starts, ends);
            let [key_end, line_end] = ends;
            self.keys.get(key_start..key_end).zip(self.text.get(line_start..line_end))
        })
    }
}

impl<'a> Listing<'a> {
    pub fn new(options: &'a Options, caller: Caller<'a>) -> Self {
        let default_sort = if options.start { START_SORT } else { DEFAULT_SORT };
        let sort_fields = sort_fields(options.sort.as_deref().unwrap_or(default_sort));
        let mut letters = sort_fields.iter().map(|field| field.letter);
        let unsortable = letters.find(|letter| matches!(letter, 'o' | 'E') || by_letter(*letter).is_none());
        Self {
            options,
            caller,
            template: template(options),
            sort_fields,
            unsortable,
            lines: Lines::default(),
            received: Vec::new(),
            priorities: BTreeMap::new(),
        }
    }

    /// Sets the priorities that `--priority` shows. A job that has none among them shows its highest in every line.
    pub fn set_priorities(&mut self, views: Vec<PriorityView>) {
        self.priorities = views.into_iter().map(|view| ((view.job, view.partition), view.priority)).collect();
    }

    /// Adds the lines of a record, if it passes the filters.
    pub fn add(&mut self, view: &JobView, shown: &FormatContext<'_>) {
        if self.options.by_partition && view.job.state == JobState::Pending && view.partitions.len() > 1 {
            for partition in &view.partitions {
                let narrowed = self.in_partition(view, partition);
                self.add_lines(&narrowed, shown);
            }
        } else {
            self.add_lines(view, shown);
        }
    }

    /// Returns a pending job as it competes in one of its partitions.
    fn in_partition(&self, view: &JobView, partition: &str) -> JobView {
        let mut narrowed = JobView { partitions: vec![partition.to_owned()], ..view.clone() };
        if let Some(priority) = self.priorities.get(&(view.job.id, partition.to_owned())) {
            narrowed.job.make_mut().priority = *priority;
        }
        narrowed
    }

    fn add_lines(&mut self, view: &JobView, shown: &FormatContext<'_>) {
        if self.unsortable.is_some() || !matches(view, self.options, self.caller) {
            return;
        }
        for row in selected_rows(view, self.options) {
            let lines = &mut self.lines;
            self.template.line(&mut lines.text, |i| FIELDS.get(i).map_or_else(String::new, |f| (f.value)(&row, shown)));
            for field in &self.sort_fields {
                if let Some(key) = key(field.letter, &row, shown) {
                    lines.add_key(&key, field.reverse);
                }
            }
            // The id is the last key, so that jobs that are otherwise equal always appear in the same order.
            let (id, task) = row.id_key();
            lines.add_key(&SortKey::Pair(id, task), false);
            lines.ends.extend([lines.keys.len() as u64, lines.text.len() as u64]);
        }
    }

    /// Returns the size of the text and keys that [`Listing::take`] would return.
    pub fn bytes(&self) -> usize {
        self.lines.text.len() + self.lines.keys.len()
    }

    /// Removes and returns the lines of the records added so far.
    pub fn take(&mut self) -> Lines {
        std::mem::take(&mut self.lines)
    }

    /// Adds lines taken from another listing, which must have the same format and sort order.
    pub fn give(&mut self, lines: Lines) {
        self.received.push(lines);
    }

    /// Returns the output of `squeue`, sorted by the sort fields and then by job id.
    pub fn finish(self, shown: &FormatContext<'_>) -> CommandOutput {
        let mut out = CommandOutput::default();
        if self.options.long {
            out.stdout.push_str(&format!("{}\n", moment::headline(shown.now_s, shown.zone)));
        }
        for name in &self.template.unknown {
            out.stderr.push_str(&format!("squeue: error: Invalid job format specification: {name}\n"));
        }
        if !self.options.no_header {
            self.template.line(&mut out.stdout, |i| FIELDS.get(i).map_or("", |f| f.header).to_owned());
        }
        if let Some(letter) = self.unsortable {
            out.stderr.push_str(&format!("squeue: error: Invalid sort specification: {letter}\n"));
            out.status = 1;
            return out;
        }
        let mut rows: Vec<_> = self.received.iter().chain([&self.lines]).flat_map(Lines::rows).collect();
        rows.sort_by_key(|(key, _)| *key);
        out.stdout.reserve(rows.iter().map(|(_, line)| line.len()).sum());
        out.stdout.extend(rows.into_iter().map(|(_, line)| line));
        out
    }
}

/// Returns the output of `--helpstate`, `--helpformat` or `--helpFormat`.
pub fn list(what: List) -> String {
    match what {
        List::States => job_state::ALL.iter().map(|n| n.long.to_ascii_lowercase() + "\n").collect(),
        List::Letters => letter_list(FIELDS.iter().filter_map(|f| f.letter)),
        List::Names => name_list(FIELDS.iter().map(|f| f.name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::compare_keys;

    #[test]
    fn bytes_are_in_the_order_of_their_keys() {
        let texts = ["", "\0", "a", "a\0", "a\u{1}", "ab", "b", "\u{10ffff}"].map(|text| SortKey::Text(text.into()));
        let numbers = [i64::MIN, -256, -1, 0, 1, 255, 256, i64::MAX];
        let rows = |first: &[SortKey]| -> Vec<[SortKey; 2]> {
            first
                .iter()
                .flat_map(|key| numbers.map(|number| [key.clone(), SortKey::Pair(number / 256, number)]))
                .collect()
        };
        for (rows, order) in [rows(&texts), rows(&numbers.map(SortKey::Number))]
            .iter()
            .flat_map(|rows| ["a,b", "-a,b", "a,-b"].map(|order| (rows, order)))
        {
            let fields = sort_fields(order);
            let bytes = |row: &[SortKey; 2]| {
                let mut lines = Lines::default();
                for (key, field) in row.iter().zip(&fields) {
                    lines.add_key(key, field.reverse);
                }
                lines.keys
            };
            for (a, b) in rows.iter().flat_map(|a| rows.iter().map(move |b| (a, b))) {
                assert_eq!(bytes(a).cmp(&bytes(b)), compare_keys(a, b, &fields), "{order}: {a:?} {b:?}");
            }
        }
    }

    #[test]
    fn ends_that_do_not_fit_end_the_lines() {
        let lines = |ends: &[u64]| Lines { text: "a\né\n".into(), keys: vec![1, 2], ends: ends.to_vec() };
        for (ends, count) in
            [(&[1, 2, 2, 5][..], 2), (&[1, 2, 2], 1), (&[1, 2, 2, 3], 1), (&[1, 2, 0, 5], 1), (&[9, 2], 0)]
        {
            assert_eq!(lines(ends).rows().count(), count, "{ends:?}");
        }
    }
}
