//! Filters, folds, sorts and pages a list of jobs, as the query of a request asks for it.

use std::{
    cmp::{Ordering, Reverse},
    collections::HashMap,
};

use gpun_compat::text::jobid::shown_id;
use gpun_core::{
    TimeMs,
    job::{ArrayRole, Job, JobState},
};

const PAGE_ROWS: usize = 25;
/// Most characters in the value of a filter. The page's fields have the same limit.
const VALUE_CHARS_MAX: usize = 100;

/// The groups of a list, in the order in which it shows them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// This includes suspended jobs.
    Running,
    Waiting,
    Ended,
}

/// The facts by which a job's record is filtered and sorted. They cost far less than the row that shows it.
pub(crate) struct ListEntry {
    pub id: u32,
    pub array: Option<u32>,
    /// The task's number in its array. The record of the tasks that still wait has `u32::MAX`.
    task: u32,
    /// The number of jobs that the record represents.
    tasks: u64,
    phase: Phase,
    is_failure: bool,
    /// Orders the entries of one phase, highest first: the priority of a waiting job, and the end of an ended one.
    weight: u64,
    gpus: u64,
    /// The job's name in lower case.
    name: String,
    user: String,
    partitions: Vec<String>,
    /// The text that a search looks through, in lower case.
    text: String,
}

impl ListEntry {
    /// Creates the entry. `priority` counts only for a job that waits.
    pub(crate) fn new(job: &Job, priority: u32, partitions: Vec<String>, nodes: &[String]) -> Self {
        let (phase, weight) = match job.state {
            JobState::Running | JobState::Suspended => (Phase::Running, 0),
            JobState::Pending => (Phase::Waiting, u64::from(priority)),
            _ => (Phase::Ended, job.ended.map_or(0, TimeMs::as_s)),
        };
        let gpus: u64 = match &job.run {
            Some(run) => run.allocs.iter().map(|alloc| u64::from(alloc.gpus())).sum(),
            None => job.spec.gpus_of_job(),
        };
        let account = job.spec.account.as_deref().unwrap_or_default();
        let text = format!("{} {} {} {account} {}", shown_id(job), job.spec.name, job.owner.user, nodes.join(" "));
        Self {
            id: job.id.0,
            array: job.array_id().map(|array| array.0),
            task: job.array_task().unwrap_or(u32::MAX),
            tasks: match &job.array {
                Some(ArrayRole::Waiting { tasks }) => tasks.len(),
                _ => 1,
            },
            phase,
            is_failure: job.state.is_failure(),
            weight,
            gpus,
            name: job.spec.name.to_lowercase(),
            user: job.owner.user.clone(),
            partitions,
            text: text.to_lowercase(),
        }
    }

    /// Returns the key that sorts by the id as it is shown, so that the tasks of an array stay together.
    fn id_key(&self) -> (u32, u32, u32) {
        (self.array.unwrap_or(self.id), self.task, self.id)
    }

    /// Returns the key of the default order: running jobs, waiting ones by priority, then the latest to have ended.
    fn state_key(&self) -> (Phase, Reverse<u64>, (u32, u32, u32)) {
        (self.phase, Reverse(self.weight), self.id_key())
    }
}

/// Numbers of jobs. Each task of an array counts as a job.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct JobCounts {
    pub running: u64,
    pub waiting: u64,
    pub ended: u64,
    /// The part of `ended` that has failed.
    pub failed: u64,
}

impl JobCounts {
    fn add(&mut self, entry: &ListEntry) {
        match entry.phase {
            Phase::Running => self.running += entry.tasks,
            Phase::Waiting => self.waiting += entry.tasks,
            Phase::Ended => self.ended += entry.tasks,
        }
        if entry.is_failure {
            self.failed += entry.tasks;
        }
    }

    pub(super) fn total(&self) -> u64 {
        self.running + self.waiting + self.ended
    }
}

/// A row shows one record, or all matching records of an array.
pub(super) struct ListRow<'a> {
    /// The record that the row shows. Of an array, it is the first in the default order.
    pub entry: &'a ListEntry,
    pub counts: JobCounts,
    pub is_folded: bool,
}

impl<'a> ListRow<'a> {
    fn new(entry: &'a ListEntry) -> Self {
        let mut counts = JobCounts::default();
        counts.add(entry);
        Self { entry, counts, is_folded: false }
    }

    fn fold_in(&mut self, entry: &'a ListEntry) {
        self.counts.add(entry);
        self.is_folded = true;
        if entry.state_key() < self.entry.state_key() {
            self.entry = entry;
        }
    }
}

pub(super) struct ListPage<'a> {
    pub rows: Vec<ListRow<'a>>,
    /// The jobs of the whole list, whatever the filters.
    pub all: JobCounts,
    /// The jobs that match the filters, on all pages.
    pub matching: u64,
    /// Pages are counted from 1.
    pub number: usize,
    pub pages: usize,
}

#[derive(Clone, Copy)]
enum StateFilter {
    Phase(Phase),
    Failed,
}

const STATE_FILTERS: [(&str, StateFilter); 4] = [
    ("running", StateFilter::Phase(Phase::Running)),
    ("waiting", StateFilter::Phase(Phase::Waiting)),
    ("ended", StateFilter::Phase(Phase::Ended)),
    ("failed", StateFilter::Failed),
];

#[derive(Clone, Copy, Default)]
enum SortColumn {
    #[default]
    State,
    Id,
    Name,
    User,
    Gpus,
}

const SORT_COLUMNS: [(&str, SortColumn); 5] = [
    ("state", SortColumn::State),
    ("id", SortColumn::Id),
    ("name", SortColumn::Name),
    ("user", SortColumn::User),
    ("gpus", SortColumn::Gpus),
];

/// The filters, the order and the page that a request asks for.
#[derive(Default)]
pub(super) struct ListQuery {
    /// The words of the search, in lower case. A job must have all of them.
    words: Vec<String>,
    state: Option<StateFilter>,
    user: Option<String>,
    partition: Option<String>,
    /// Only the tasks of this array are listed, and they are not folded.
    array: Option<u32>,
    column: SortColumn,
    is_descending: bool,
    /// Pages are counted from 1, and 0 means the first too.
    page: usize,
    /// This has a message for each value that is ignored because it is invalid.
    pub problems: Vec<String>,
}

impl ListQuery {
    /// Parses the query of an address. People edit addresses, so an invalid value does not fail the list: it is left
    /// out, and explained in [`Self::problems`].
    pub(super) fn parse(text: &str) -> Self {
        let mut query = Self::default();
        for (key, value) in form_urlencoded::parse(text.as_bytes()) {
            if let Err(why) = query.set(&key, value.trim()) {
                query.problems.push(format!("The address has an invalid `{key}`, which is ignored: {why}."));
            }
        }
        query
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        if value.is_empty() {
            return Ok(());
        }
        if value.chars().count() > VALUE_CHARS_MAX {
            return Err(format!("it may have at most {VALUE_CHARS_MAX} characters"));
        }
        match key {
            "q" => self.words = value.split_whitespace().map(str::to_lowercase).collect(),
            "state" => self.state = Some(choose(&STATE_FILTERS, value)?),
            "user" => self.user = Some(value.to_owned()),
            "partition" => self.partition = Some(value.to_owned()),
            "array" => self.array = Some(value.parse().map_err(|_| format!("{value:?} is not a job's id"))?),
            "page" => self.page = value.parse().map_err(|_| format!("{value:?} is not a page's number"))?,
            "sort" => {
                self.column = choose(&SORT_COLUMNS, value.strip_prefix('-').unwrap_or(value))?;
                self.is_descending = value.starts_with('-');
            }
            _ => return Err("a list has only q, state, user, partition, array, sort and page".to_owned()),
        }
        Ok(())
    }

    fn matches(&self, entry: &ListEntry) -> bool {
        let has_state = match self.state {
            None => true,
            Some(StateFilter::Phase(phase)) => entry.phase == phase,
            Some(StateFilter::Failed) => entry.is_failure,
        };
        has_state
            && self.array.is_none_or(|array| entry.array == Some(array))
            && self.user.as_ref().is_none_or(|user| entry.user == *user)
            && self.partition.as_ref().is_none_or(|partition| entry.partitions.contains(partition))
            && self.words.iter().all(|word| entry.text.contains(word.as_str()))
    }

    fn compare(&self, a: &ListEntry, b: &ListEntry) -> Ordering {
        let ascending = match self.column {
            SortColumn::State => a.state_key().cmp(&b.state_key()),
            SortColumn::Id => a.id_key().cmp(&b.id_key()),
            SortColumn::Name => a.name.cmp(&b.name),
            SortColumn::User => a.user.cmp(&b.user),
            SortColumn::Gpus => a.gpus.cmp(&b.gpus),
        };
        let by_column = if self.is_descending { ascending.reverse() } else { ascending };
        by_column.then_with(|| a.state_key().cmp(&b.state_key()))
    }

    /// Returns the page that was asked for, or the last one if the list is shorter.
    pub(super) fn select<'a>(&self, entries: impl Iterator<Item = &'a ListEntry>) -> ListPage<'a> {
        let mut all = JobCounts::default();
        let mut matching = 0;
        let mut rows: Vec<ListRow<'a>> = Vec::new();
        let mut row_of_array: HashMap<u32, usize> = HashMap::new();
        for entry in entries {
            all.add(entry);
            if !self.matches(entry) {
                continue;
            }
            matching += entry.tasks;
            let index = match entry.array {
                Some(array) if self.array.is_none() => *row_of_array.entry(array).or_insert(rows.len()),
                _ => rows.len(),
            };
            match rows.get_mut(index) {
                Some(row) => row.fold_in(entry),
                None => rows.push(ListRow::new(entry)),
            }
        }

        let pages = rows.len().div_ceil(PAGE_ROWS).max(1);
        let number = self.page.clamp(1, pages);
        // The rows of later pages are split off unsorted, which takes linear time.
        let end = number * PAGE_ROWS;
        if end < rows.len() {
            rows.select_nth_unstable_by(end, |a, b| self.compare(a.entry, b.entry));
            rows.truncate(end);
        }
        rows.sort_unstable_by(|a, b| self.compare(a.entry, b.entry));
        ListPage { rows: rows.split_off(end - PAGE_ROWS), all, matching, number, pages }
    }
}

/// Returns the choice that has this name, or else a message that names all of them.
fn choose<T: Copy>(choices: &[(&str, T)], wanted: &str) -> Result<T, String> {
    if let Some((_, choice)) = choices.iter().find(|(name, _)| *name == wanted) {
        return Ok(*choice);
    }
    let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
    Err(format!("{wanted:?} is not one of {}", names.join(", ")))
}

#[cfg(test)]
mod tests {
    use gpun_core::{JobId, Shared, job::Owner, spec::JobSpec, testing};

    use super::*;

    fn job(id: u32, state: JobState, name: &str, user: &str) -> Job {
        Job {
            id: JobId(id),
            state,
            spec: Shared::new(JobSpec { name: name.to_owned(), ..JobSpec::default() }),
            owner: Shared::new(Owner { user: user.to_owned(), ..Owner::default() }),
            ..testing::job()
        }
    }

    fn entry(job: &Job, priority: u32) -> ListEntry {
        ListEntry::new(job, priority, vec!["main".to_owned()], &[])
    }

    fn task(id: u32, state: JobState, role: ArrayRole) -> ListEntry {
        entry(&Job { array: Some(role), ..job(id, state, "sweep", "bob") }, 20)
    }

    /// Returns five jobs, and the array 6 with a failed, a running and 58 waiting tasks.
    fn entries() -> Vec<ListEntry> {
        let on_a_node = job(3, JobState::Running, "Train big", "alice");
        vec![
            entry(&job(1, JobState::Pending, "late", "alice"), 10),
            ListEntry { gpus: 4, ..entry(&job(2, JobState::Pending, "urgent", "carol"), 30) },
            ListEntry::new(&on_a_node, 0, vec!["long".to_owned()], &["n7".to_owned()]),
            entry(&Job { ended: Some(TimeMs(1000)), ..job(4, JobState::Completed, "train", "alice") }, 0),
            entry(&Job { ended: Some(TimeMs(2000)), ..job(5, JobState::Timeout, "eval", "alice") }, 0),
            task(6, JobState::Pending, ArrayRole::Waiting { tasks: (3..=60).collect() }),
            task(7, JobState::Failed, ArrayRole::Task { array: JobId(6), task: 1 }),
            task(8, JobState::Running, ArrayRole::Task { array: JobId(6), task: 2 }),
        ]
    }

    fn ids(page: &ListPage<'_>) -> Vec<u32> {
        page.rows.iter().map(|row| row.entry.id).collect()
    }

    #[test]
    fn jobs_are_filtered_folded_and_sorted() {
        // Each row has a query, the ids that it lists, and the number of jobs that match.
        let rows: [(&str, &[u32], u64); 17] = [
            ("", &[3, 8, 2, 1, 5, 4], 65),
            ("q=&state=&sort=", &[3, 8, 2, 1, 5, 4], 65),
            ("state=running", &[3, 8], 2),
            ("state=waiting", &[2, 6, 1], 60),
            ("state=ended", &[5, 4, 7], 3),
            ("state=failed", &[5, 7], 2),
            ("q=TRAIN", &[3, 4], 2),
            ("q=n7+train", &[3], 1),
            ("q=6_1", &[7], 1),
            ("user=ali", &[], 0),
            ("user=alice&partition=main", &[1, 5, 4], 3),
            ("array=6", &[8, 6, 7], 60),
            ("array=6&sort=id", &[7, 8, 6], 60),
            ("sort=-id", &[8, 5, 4, 3, 2, 1], 65),
            ("sort=name", &[5, 1, 8, 4, 3, 2], 65),
            ("sort=-user", &[2, 8, 3, 1, 5, 4], 65),
            ("sort=-gpus", &[2, 3, 8, 1, 5, 4], 65),
        ];
        let entries = entries();
        for (text, listed, matching) in rows {
            let query = ListQuery::parse(text);
            let page = query.select(entries.iter());
            assert_eq!(ids(&page), listed, "{text}");
            assert_eq!((page.matching, query.problems.len()), (matching, 0), "{text}");
            assert_eq!(page.all, JobCounts { running: 2, waiting: 60, ended: 3, failed: 2 }, "{text}");
        }
    }

    #[test]
    fn a_folded_array_counts_its_tasks() {
        let entries = entries();
        let page = ListQuery::parse("q=sweep").select(entries.iter());
        assert!(page.rows[0].is_folded);
        assert_eq!(page.rows[0].counts, JobCounts { running: 1, waiting: 58, ended: 1, failed: 1 });
    }

    #[test]
    fn an_invalid_value_is_explained_and_the_other_filters_apply() {
        let long_search = format!("q={}", "x".repeat(VALUE_CHARS_MAX + 1));
        let entries = entries();
        for (invalid, explanation) in [
            ("state=asleep", "\"asleep\" is not one of running, waiting, ended, failed"),
            ("sort=-size", "\"size\" is not one of state, id"),
            ("page=-1", "\"-1\" is not a page's number"),
            ("array=%ff", "is not a job's id"),
            ("colour=red", "a list has only q"),
            (long_search.as_str(), "at most 100 characters"),
        ] {
            let query = ListQuery::parse(&format!("{invalid}&user=alice"));
            assert!(query.problems.concat().contains(explanation), "{:?}", query.problems);
            assert_eq!(ids(&query.select(entries.iter())), [3, 1, 5, 4], "{invalid}");
        }
    }

    #[test]
    fn each_row_is_on_one_page() {
        let entries: Vec<_> = (1..=60).rev().map(|id| entry(&job(id, JobState::Pending, "x", "bob"), 1)).collect();
        for (asked, number, listed) in [(0, 1, 1..=25), (2, 2, 26..=50), (3, 3, 51..=60), (usize::MAX, 3, 51..=60)] {
            let page = ListQuery::parse(&format!("page={asked}")).select(entries.iter());
            assert_eq!((page.number, page.pages), (number, 3));
            assert_eq!(ids(&page), listed.collect::<Vec<u32>>());
        }
    }
}
