//! The order in which waiting jobs are looked at: by class, then priority, then number.
//!
//! Each user's jobs form a line that is sorted once. The user's rank moves a whole line, so it can change in the middle of a plan.

use std::{cmp::Reverse, collections::BinaryHeap};

use gpun_core::{JobId, State, job::Job, partition::Partition, priority::Weights};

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
}

impl<'a> Turn<'a> {
    /// The places of a job.
    pub fn all_of(state: &'a State, ranking: &Ranking, job: &'a Job, mut each: impl FnMut(Self)) {
        let turn = |partition: &'a Partition| Self {
            job,
            id: job.id,
            only: Some(partition),
            points: ranking.points(state, job, partition),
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

    fn key(&self, shared: i64) -> Key {
        (self.points.class, self.points.own + shared, Reverse(self.id))
    }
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
}

impl<'a> Queue<'a> {
    /// Of the jobs that are `wanted`, with the users as `tree` ranks them.
    pub fn new(state: &'a State, ranking: &Ranking, tree: &Tree, wanted: impl Fn(&Job) -> bool) -> Self {
        let fixed = tree.branches.len();
        let mut lines: Vec<Line<'a>> = std::iter::repeat_with(Line::default).take(fixed + 1).collect();
        // Held jobs and those that wait for others stand at the end of the index.
        for job in state.queue().take_while(|job| job.is_ready()).filter(|job| wanted(job)) {
            Turn::all_of(state, ranking, job, |turn| lines[turn.points.branch.unwrap_or(fixed)].turns.push(turn));
        }
        // Mostly they are in order already. Equal places of one job stay in the order of its partitions.
        lines.iter_mut().for_each(|line| line.turns.sort_by_key(|turn| Reverse(turn.key(0))));
        let mut queue = Self { lines, heads: BinaryHeap::new() };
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
        match line.head() {
            Some(key) => top.0 = key,
            None => drop(std::collections::binary_heap::PeekMut::pop(top)),
        }
        Some(turn)
    }
}
