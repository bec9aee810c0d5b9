//! The order in which waiting jobs are looked at: by class, then priority, then number.
//!
//! Each user's jobs form a line that is sorted once. The user's rank moves a whole line, so it can change in the middle of a plan.
//! Of jobs that are alike, only the first is read; when one does not fit, those that may run as long or longer are passed over.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, binary_heap::PeekMut},
};

use gpun_core::{JobId, State, TimeLimit, job::Job, partition::Partition, priority::Weights};

use crate::{
    fair::Tree,
    priority::{Points, Ranking, shared},
};

/// A job's place in the queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Turn<'a> {
    pub job: &'a Job,
    id: JobId,
    /// The partition for which this is its place; none if it is the same for all.
    pub only: Option<&'a Partition>,
    pub points: Points,
    /// The number of its kind in this queue, and its time limit.
    like: Option<(u32, u32)>,
}

impl<'a> Turn<'a> {
    /// The places of a job.
    pub fn all_of(state: &'a State, ranking: &Ranking, job: &'a Job, mut each: impl FnMut(Self)) {
        let turn = |partition: &'a Partition| Self {
            job,
            id: job.id,
            only: Some(partition),
            points: ranking.points(state, job, partition),
            like: None,
        };
        let mut all = state.partitions_of(job).map(|partition| turn(partition));
        let Some(first) = all.next() else { return };
        let others: Vec<Self> = all.collect();
        if others.iter().all(|other| other.points == first.points) {
            return each(Self { only: None, ..first });
        }
        std::iter::once(first).chain(others).for_each(each);
    }

    /// True if it goes before a job to which a start was promised.
    pub fn outranks(&self, promised: &Self) -> bool {
        (self.points.class, self.points.given) > (promised.points.class, promised.points.given)
    }

    /// True for the same job in the same partition.
    pub fn is(&self, other: &Self) -> bool {
        self.id == other.id && self.only.map(|one| &one.name) == other.only.map(|one| &one.name)
    }

    fn is_in_vain(&self, in_vain: &[Option<u32>]) -> bool {
        self.like.is_some_and(|(kind, limit)| in_vain[kind as usize].is_some_and(|shortest| shortest <= limit))
    }

    fn key(&self, shared: i64) -> Key {
        (self.points.class, self.points.own + shared, Reverse(self.id))
    }
}

fn seconds(limit: TimeLimit) -> u32 {
    limit.seconds().and_then(|seconds| seconds.try_into().ok()).unwrap_or(u32::MAX)
}

type Key = ((u32, u32), i64, Reverse<JobId>);

#[derive(Default)]
struct Line<'a> {
    turns: Vec<Turn<'a>>,
    /// How many have had their turn.
    past: usize,
    /// What its user's rank adds.
    shared: i64,
}

/// Jobs that nothing but resources and limits keep from starting.
pub(crate) struct Queue<'a> {
    /// One for each branch of the tree, and a last one for jobs whose priority is fixed.
    lines: Vec<Line<'a>>,
    heads: BinaryHeap<(Key, usize)>,
    /// For each kind, the shortest limit with which it was looked at in vain.
    in_vain: Vec<Option<u32>>,
}

impl<'a> Queue<'a> {
    /// Of the jobs that are `wanted`, with the users as `tree` ranks them.
    pub fn new(state: &'a State, ranking: &Ranking, tree: &Tree, wanted: impl Fn(&Job) -> bool) -> Self {
        let fixed = tree.branches.len();
        let mut lines: Vec<Line<'a>> = std::iter::repeat_with(Line::default).take(fixed + 1).collect();
        // The turns of the first job of each kind, without its age and nice value.
        let mut kinds: BTreeMap<usize, Vec<Turn<'a>>> = BTreeMap::new();
        let mut in_vain = Vec::new();
        for (id, waiting) in state.ready() {
            let (job, mut push) =
                (&*waiting.job, |turn: Turn<'a>| lines[turn.points.branch.unwrap_or(fixed)].turns.push(turn));
            let Some(kind) = waiting.kind() else {
                if wanted(job) {
                    Turn::all_of(state, ranking, job, push);
                }
                continue;
            };
            let (given, own) = ranking.personal(state.weights(), waiting);
            let firsts = kinds.entry(kind).or_insert_with(|| {
                let mut firsts = Vec::new();
                if wanted(job) {
                    Turn::all_of(state, ranking, job, |turn| {
                        let points =
                            Points { given: turn.points.given - given, own: turn.points.own - own, ..turn.points };
                        firsts.push(Turn { points, like: Some((in_vain.len() as u32, 0)), ..turn });
                        in_vain.push(None);
                    });
                }
                firsts
            });
            for first in firsts {
                let points = Points { given: first.points.given + given, own: first.points.own + own, ..first.points };
                let like = first.like.map(|(kind, _)| (kind, seconds(waiting.time_limit)));
                push(Turn { job, id, points, like, only: first.only });
            }
        }
        // Mostly they are in order already. Equal places of one job stay in the order of its partitions.
        lines.iter_mut().for_each(|line| line.turns.sort_by_key(|turn| Reverse(turn.key(0))));
        let mut queue = Self { lines, heads: BinaryHeap::new(), in_vain };
        queue.reorder(state.weights(), tree);
        queue
    }

    /// Takes in that the users were ranked anew.
    pub fn reorder(&mut self, weights: &Weights, tree: &Tree) {
        for (line, branch) in self.lines.iter_mut().zip(&tree.branches) {
            line.shared = shared(weights, branch);
        }
        self.heads = self.lines.iter().enumerate().filter_map(|(at, line)| Some((line.head()?, at))).collect();
    }

    /// Notes that a job did not fit, and that nothing else was left to do for it.
    pub fn note_in_vain(&mut self, turn: &Turn<'_>) {
        if let Some((kind, limit)) = turn.like.filter(|_| !turn.is_in_vain(&self.in_vain)) {
            self.in_vain[kind as usize] = Some(limit);
        }
    }

    /// Whose turn it is.
    pub fn peek(&self) -> Option<Turn<'a>> {
        let line = &self.lines[self.heads.peek()?.1];
        line.turns.get(line.past).copied()
    }
}

impl Line<'_> {
    fn head(&self) -> Option<Key> {
        self.turns.get(self.past).map(|turn| turn.key(self.shared))
    }
}

impl<'a> Iterator for Queue<'a> {
    type Item = Turn<'a>;

    fn next(&mut self) -> Option<Turn<'a>> {
        let turn = self.peek()?;
        let mut top = self.heads.peek_mut()?;
        let line = &mut self.lines[top.1];
        line.past += 1;
        line.past += line.turns[line.past..].iter().take_while(|next| next.is_in_vain(&self.in_vain)).count();
        match line.head() {
            Some(key) => top.0 = key,
            None => drop(PeekMut::pop(top)),
        }
        Some(turn)
    }
}
