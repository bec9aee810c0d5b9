//! `squeue`: which jobs, in which order, in which columns.

use gpun_core::{
    job::{ArrayRole, Job},
    view::JobView,
};

use super::{
    fields::{FIELDS, by_letter, by_name, key},
    options::Options,
};
use crate::{
    format::{Key, Report, Shown, SortField, job::JobRow, letter_list, name_list, sort_fields, template::Template},
    names::job_state,
    option::List,
    text::{jobid::Selector, moment},
};

const DEFAULT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const START: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";
const STATE_ONLY: &str = "%.18i %.2t";
const SORT: &str = "P,t,-p";
const SORT_START: &str = "S";

/// Who asks, for `--me` and `--user`.
#[derive(Debug, Clone, Copy)]
pub struct Caller<'a> {
    /// The caller's user id.
    pub uid: u32,
    /// A user's id by name; names that are numbers stand for themselves.
    pub users: &'a [u32],
}

/// Whether the options let a job through. `users` are the ids of `--user`; accounts, nodes and so on come from the options.
pub fn matches(view: &JobView, options: &Options, caller: Caller<'_>) -> bool {
    let job: &Job = &view.job;
    let spec = &job.spec;
    let among =
        |list: &[String], value: Option<&str>| list.is_empty() || list.iter().any(|l| Some(l.as_str()) == value);
    let row = JobRow::new(view);
    let in_partition = || row.partition().split(',').any(|p| options.partitions.iter().any(|o| o == p));
    options.states.matches(job)
        && (!options.me || job.owner.uid == caller.uid)
        && (!options.not_me || job.owner.uid != caller.uid)
        && (options.users.is_empty() || caller.users.contains(&job.owner.uid))
        && among(&options.accounts, spec.account.as_deref())
        && among(&options.names, Some(&spec.name))
        && options.reservation.as_ref().is_none_or(|name| spec.reservation.as_ref() == Some(name))
        && (options.licenses.is_empty() || spec.licenses.iter().any(|one| options.licenses.contains(&one.name)))
        && (options.qos.is_empty() || options.qos.contains(&crate::format::job::qos(&row)))
        && (options.partitions.is_empty() || in_partition())
        && (options.nodes.is_empty() || (row.has_run() && view.nodes.iter().any(|n| options.nodes.contains(n))))
        // Expected starts make sense for waiting jobs only.
        && (!options.start || job.state == gpun_core::job::JobState::Pending)
}

/// The lines of one record: whole, task by task with `--array`, or only the tasks that were named.
fn lines<'a>(view: &'a JobView, options: &Options) -> Vec<JobRow<'a>> {
    let whole = JobRow::new(view);
    let Some(selectors) = &options.jobs else {
        return if options.array { each_task(view, None) } else { vec![whole] };
    };
    let job = &view.job;
    let of_het = |s: &Selector| {
        job.het.is_some_and(|het| het.leader.0 == s.job && s.component.is_none_or(|wanted| wanted == het.offset))
    };
    let of_job = |s: &Selector| s.job == job.id.0 && s.component.is_none();
    let of_array = |s: &Selector| Some(s.job) == job.array_id().map(|array| array.0);
    let named: Vec<&Selector> = selectors.iter().filter(|s| of_job(s) || of_array(s) || of_het(s)).collect();
    let all = named.iter().any(|s| s.tasks.is_none() || s.job != job.array_id().unwrap_or(job.id).0);
    match (named.is_empty(), all, &job.array) {
        (true, ..) => Vec::new(),
        (_, true, _) if options.array => each_task(view, None),
        (_, true, _) | (_, _, None) => vec![whole],
        (_, _, Some(ArrayRole::Task { task, .. })) => {
            let wanted = named.iter().any(|s| s.tasks.as_ref().is_some_and(|t| t.contains(*task)));
            if wanted { vec![whole] } else { Vec::new() }
        }
        (_, _, Some(ArrayRole::Waiting { .. })) => each_task(view, Some(&named)),
    }
}

fn each_task<'a>(view: &'a JobView, named: Option<&[&Selector]>) -> Vec<JobRow<'a>> {
    match &view.job.array {
        Some(ArrayRole::Waiting { tasks }) => tasks
            .iter()
            .filter(|t| named.is_none_or(|n| n.iter().any(|s| s.tasks.as_ref().is_some_and(|set| set.contains(*t)))))
            .map(|t| JobRow { view, task: Some(t) })
            .collect(),
        _ => vec![JobRow::new(view)],
    }
}

/// The format that the options ask for.
pub fn template(options: &Options) -> Template {
    if let Some(names) = &options.long_format {
        return Template::names(names, by_name);
    }
    let letters = match &options.format {
        Some(given) => given,
        None if options.only_job_state => STATE_ONLY,
        None if options.start => START,
        None if options.long => LONG,
        None => DEFAULT,
    };
    if letters == "%all" {
        let all: Vec<String> = FIELDS.iter().filter_map(|f| f.letter).map(|c| format!("%{c}")).collect();
        return Template::letters(&all.join("|"), by_letter);
    }
    Template::letters(letters, by_letter)
}

/// Everything that `squeue` prints for these records.
pub fn report(views: &[JobView], options: &Options, caller: Caller<'_>, shown: &Shown<'_>) -> Report {
    let mut listing = Listing::new(options, caller);
    views.iter().for_each(|view| listing.add(view, shown));
    listing.finish(shown)
}

/// A listing in the making. Of each record that is added only its lines are kept, so a long queue costs its text and not
/// its records.
pub struct Listing<'a> {
    options: &'a Options,
    caller: Caller<'a>,
    template: Template,
    fields: Vec<SortField>,
    /// A letter that cannot be sorted by: nothing is listed then.
    unsortable: Option<char>,
    lines: Lines,
    /// Those that another listing has made.
    given: Vec<Lines>,
}

/// Lines that are not sorted yet.
#[derive(Debug, Default)]
pub struct Lines {
    /// One after the other.
    pub text: String,
    /// For each of them, bytes whose order is that of the listing.
    pub keys: Vec<u8>,
    /// For each of them, where its key ends and where its text does.
    pub ends: Vec<u64>,
}

impl Lines {
    fn add_key(&mut self, key: &Key, reverse: bool) {
        let start = self.keys.len();
        let bytes = |number: &i64| (number ^ i64::MIN).to_be_bytes();
        match key {
            Key::Number(number) => self.keys.extend(bytes(number)),
            Key::Pair(first, second) => self.keys.extend([bytes(first), bytes(second)].as_flattened()),
            // UTF-8 has no byte 255. The 0 puts a text before those that begin with it.
            Key::Text(text) => self.keys.extend(text.bytes().map(|byte| byte + 1).chain([0])),
        }
        if reverse {
            self.keys.iter_mut().skip(start).for_each(|byte| *byte = !*byte);
        }
    }

    /// Each key with its line.
    fn rows(&self) -> impl Iterator<Item = (&[u8], &str)> {
        self.ends.as_chunks().0.iter().scan([0, 0], |starts, ends: &[u64; 2]| {
            let ends = ends.map(|end| usize::try_from(end).unwrap_or(usize::MAX));
            let [key, line] = std::mem::replace(starts, ends);
            self.keys.get(key..ends[0]).zip(self.text.get(line..ends[1]))
        })
    }
}

impl<'a> Listing<'a> {
    /// An empty listing.
    pub fn new(options: &'a Options, caller: Caller<'a>) -> Self {
        let fields = sort_fields(options.sort.as_deref().unwrap_or(if options.start { SORT_START } else { SORT }));
        let unsortable = fields.iter().map(|f| f.letter).find(|c| matches!(c, 'o' | 'E') || by_letter(*c).is_none());
        let template = template(options);
        Self { options, caller, template, fields, unsortable, lines: Lines::default(), given: Vec::new() }
    }

    /// Adds a record, if the options let it through.
    pub fn add(&mut self, view: &JobView, shown: &Shown<'_>) {
        if self.unsortable.is_some() || !matches(view, self.options, self.caller) {
            return;
        }
        for row in lines(view, self.options) {
            let lines = &mut self.lines;
            self.template.line(&mut lines.text, |i| FIELDS.get(i).map_or_else(String::new, |f| (f.value)(&row, shown)));
            for field in &self.fields {
                key(field.letter, &row, shown).iter().for_each(|key| lines.add_key(key, field.reverse));
            }
            let (id, task) = row.id_key();
            lines.add_key(&Key::Pair(id, task), false);
            lines.ends.extend([lines.keys.len() as u64, lines.text.len() as u64]);
        }
    }

    /// The size of what [`Listing::take`] would return.
    pub fn bytes(&self) -> usize {
        self.lines.text.len() + self.lines.keys.len()
    }

    /// Takes out the lines of the records that were added.
    pub fn take(&mut self) -> Lines {
        std::mem::take(&mut self.lines)
    }

    /// Adds what was taken out of a listing with the same columns and order.
    pub fn give(&mut self, lines: Lines) {
        self.given.push(lines);
    }

    /// Everything that `squeue` prints, sorted by the fields, then by id.
    pub fn finish(self, shown: &Shown<'_>) -> Report {
        let mut out = Report::default();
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
        let mut rows: Vec<_> = self.given.iter().chain([&self.lines]).flat_map(Lines::rows).collect();
        rows.sort_by_key(|(key, _)| *key);
        out.stdout.reserve(rows.iter().map(|(_, line)| line.len()).sum());
        out.stdout.extend(rows.into_iter().map(|(_, line)| line));
        out
    }
}

/// `--helpstate`, `--helpformat` and `--helpFormat`.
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
        let texts = ["", "\0", "a", "a\0", "a\u{1}", "ab", "b", "\u{10ffff}"].map(|text| Key::Text(text.into()));
        let numbers = [i64::MIN, -256, -1, 0, 1, 255, 256, i64::MAX];
        let rows = |first: &[Key]| -> Vec<[Key; 2]> {
            first.iter().flat_map(|key| numbers.map(|number| [key.clone(), Key::Pair(number / 256, number)])).collect()
        };
        for (rows, order) in [rows(&texts), rows(&numbers.map(Key::Number))]
            .iter()
            .flat_map(|rows| ["a,b", "-a,b", "a,-b"].map(|order| (rows, order)))
        {
            let fields = sort_fields(order);
            let bytes = |row: &[Key; 2]| {
                let mut lines = Lines::default();
                row.iter().zip(&fields).for_each(|(key, field)| lines.add_key(key, field.reverse));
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
