//! The order in which waiting jobs are considered: by class, then priority, then id.
//!
//! The jobs of each user are sorted once, and a heap merges these lists. A user's fair share adds the same amount to
//! all of the user's jobs, so it can change in the middle of a plan without sorting again.
//!
//! The state groups jobs of the same *kind*, which differ only in age, nice value and time limit. The priority is
//! computed in full only for the first job of a kind. When one does not fit, those of its kind with the same or a
//! longer time limit can be skipped.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, binary_heap::PeekMut},
};

use gpun_core::{JobId, State, TimeLimit, job::Job, partition::Partition, priority::Weights};

use crate::{
    fair::FairTree,
    priority::{AgeAndNice, PriorityClass, PriorityParts, Ranking, user_priority},
};

/// A job's position in the queue. A job whose priority differs between its partitions has an entry for each.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueEntry<'a> {
    pub job: &'a Job,
    /// A copy of the job's id with its round, so that sorting does not read the job.
    id: (Option<u16>, JobId),
    /// The partition that this entry is for. `None` means all of the job's partitions.
    pub only: Option<&'a Partition>,
    pub priority: PriorityParts,
    similarity: Option<Similarity>,
}

#[derive(Debug, Clone, Copy)]
struct Similarity {
    /// An index into [`JobQueue::skipped_from_s`].
    kind: u32,
    limit_s: u32,
}

/// The order of entries, greatest first. Fields are compared from top to bottom.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    class: PriorityClass,
    priority: i64,
    id: Reverse<(Option<u16>, JobId)>,
}

impl<'a> QueueEntry<'a> {
    fn new(state: &State, ranking: &Ranking, job: &'a Job, partition: &'a Partition) -> Self {
        let priority = ranking.parts(state, job, partition);
        Self { job, id: (job.id_round, job.id), only: Some(partition), priority, similarity: None }
    }

    /// Calls `visit` with each entry of a job.
    pub(crate) fn for_job(state: &'a State, ranking: &Ranking, job: &'a Job, mut visit: impl FnMut(Self)) {
        let mut entries = state.partitions_of(job).map(|partition| Self::new(state, ranking, job, partition));
        let Some(first) = entries.next() else { return };
        let others: Vec<Self> = entries.collect();
        if others.iter().all(|other| other.priority == first.priority) {
            return visit(Self { only: None, ..first });
        }
        visit(first);
        for other in others {
            visit(other);
        }
    }

    /// Returns true if this entry goes before a job to which a start was promised. Age, size and fair share do not count.
    pub(crate) fn outranks(&self, promised: &Self) -> bool {
        (self.priority.class, self.priority.assigned) > (promised.priority.class, promised.priority.assigned)
    }

    /// Returns true for the same job in the same partition.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.id == other.id && self.only.map(|only| &only.name) == other.only.map(|only| &only.name)
    }

    fn is_skipped(&self, skipped_from_s: &[Option<u32>]) -> bool {
        let Some(Similarity { kind, limit_s }) = self.similarity else { return false };
        skipped_from_s[kind as usize].is_some_and(|shortest_s| shortest_s <= limit_s)
    }

    fn sort_key(&self, user_priority: i64) -> SortKey {
        SortKey { class: self.priority.class, priority: self.priority.own + user_priority, id: Reverse(self.id) }
    }
}

fn limit_seconds(limit: TimeLimit) -> u32 {
    limit.seconds().and_then(|seconds| seconds.try_into().ok()).unwrap_or(u32::MAX)
}

/// The sorted entries of one user.
#[derive(Default)]
struct UserQueue<'a> {
    entries: Vec<QueueEntry<'a>>,
    /// The index of the next entry.
    position: usize,
    user_priority: i64,
}

impl UserQueue<'_> {
    fn head_key(&self) -> Option<SortKey> {
        self.entries.get(self.position).map(|entry| entry.sort_key(self.user_priority))
    }
}

/// The jobs that are ready to start, in the order in which they are planned.
pub(crate) struct JobQueue<'a> {
    /// A list for each branch of the fair tree, and a last one for the jobs whose priority has no user's part.
    users: Vec<UserQueue<'a>>,
    /// The key of the next entry of each list, with the list's index.
    heads: BinaryHeap<(SortKey, usize)>,
    /// For each kind, the shortest time limit with which a job did not fit.
    skipped_from_s: Vec<Option<u32>>,
}

impl<'a> JobQueue<'a> {
    /// Builds the queue of the ready jobs that `includes` accepts, with the users' ranks from `tree`. For jobs of one
    /// kind, `includes` is asked only about the first.
    pub(crate) fn new(state: &'a State, ranking: &Ranking, tree: &FairTree, includes: impl Fn(&Job) -> bool) -> Self {
        let users = std::iter::repeat_with(UserQueue::default).take(tree.branches.len() + 1).collect();
        let mut queue = Self { users, heads: BinaryHeap::new(), skipped_from_s: Vec::new() };
        // The entries of the first job of each kind, without its age and nice value.
        let mut templates: BTreeMap<usize, Vec<QueueEntry<'a>>> = BTreeMap::new();
        for (id, waiting) in state.ready() {
            let job = &*waiting.job;
            let Some(kind) = waiting.kind() else {
                if includes(job) {
                    QueueEntry::for_job(state, ranking, job, |entry| queue.push(entry));
                }
                continue;
            };
            let personal = ranking.age_and_nice(state.weights(), waiting);
            let templates = templates.entry(kind).or_insert_with(|| {
                if includes(job) { queue.new_templates(state, ranking, job, personal) } else { Vec::new() }
            });
            let limit_s = limit_seconds(waiting.time_limit);
            for template in templates {
                let priority = template.priority.plus(personal);
                let similarity = template.similarity.map(|similarity| Similarity { limit_s, ..similarity });
                queue.push(QueueEntry { job, id: (waiting.id_round, id), only: template.only, priority, similarity });
            }
        }
        // The sort is stable, so equal entries of one job stay in the order of its partitions.
        for user in &mut queue.users {
            user.entries.sort_by_key(|entry| Reverse(entry.sort_key(0)));
        }
        queue.reorder(state.weights(), tree);
        queue
    }

    fn new_templates(
        &mut self,
        state: &'a State,
        ranking: &Ranking,
        job: &'a Job,
        personal: AgeAndNice,
    ) -> Vec<QueueEntry<'a>> {
        let mut templates = Vec::new();
        QueueEntry::for_job(state, ranking, job, |entry| {
            let similarity = Some(Similarity { kind: self.skipped_from_s.len() as u32, limit_s: 0 });
            self.skipped_from_s.push(None);
            templates.push(QueueEntry { priority: entry.priority.minus(personal), similarity, ..entry });
        });
        templates
    }

    fn push(&mut self, entry: QueueEntry<'a>) {
        let user = entry.priority.branch.unwrap_or(self.users.len() - 1);
        self.users[user].entries.push(entry);
    }

    /// Applies new ranks of the users.
    pub(crate) fn reorder(&mut self, weights: &Weights, tree: &FairTree) {
        for (user, branch) in self.users.iter_mut().zip(&tree.branches) {
            user.user_priority = user_priority(weights, branch);
        }
        self.heads =
            self.users.iter().enumerate().filter_map(|(index, user)| Some((user.head_key()?, index))).collect();
    }

    /// Skips the later jobs of this entry's kind whose time limit is at least as long.
    pub(crate) fn skip_similar(&mut self, entry: &QueueEntry<'_>) {
        if let Some(Similarity { kind, limit_s }) = entry.similarity
            && !entry.is_skipped(&self.skipped_from_s)
        {
            self.skipped_from_s[kind as usize] = Some(limit_s);
        }
    }

    pub(crate) fn peek(&self) -> Option<QueueEntry<'a>> {
        let &(_, index) = self.heads.peek()?;
        let user = &self.users[index];
        user.entries.get(user.position).copied()
    }
}

impl<'a> Iterator for JobQueue<'a> {
    type Item = QueueEntry<'a>;

    fn next(&mut self) -> Option<QueueEntry<'a>> {
        let entry = self.peek()?;
        let mut top = self.heads.peek_mut()?;
        let (_, index) = *top;
        let user = &mut self.users[index];
        user.position += 1;
        while user.entries.get(user.position).is_some_and(|next| next.is_skipped(&self.skipped_from_s)) {
            user.position += 1;
        }
        if let Some(key) = user.head_key() {
            *top = (key, index);
        } else {
            PeekMut::pop(top);
        }
        Some(entry)
    }
}
