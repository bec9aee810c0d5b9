//! Decides which launch a node gets next, so that neither daemon holds the scripts of all jobs that start together.
//!
//! Users take turns. Each gets a *round* of [`ROUND_BYTES`], and the next one when the node has begun all launches of
//! the last. A node starts the lowest job number first, so without that pause a long array would keep every later job
//! waiting. All users together have at most [`UNSTARTED_BYTES`] on the node or on the way to it. One launch may cross
//! either limit, so that a launch of any size is sent.

use std::collections::VecDeque;

use gpun_core::{Attempt, JobId};

const ROUND_BYTES: usize = 8 << 20;
const UNSTARTED_BYTES: usize = 32 << 20;

pub(super) type AttemptId = (JobId, Attempt);

/// The launches of one stream that its node has not begun.
#[derive(Default)]
pub(super) struct LaunchQueue {
    /// The user who was served last is at the back.
    users: VecDeque<UserLaunches>,
}

#[derive(Default)]
struct UserLaunches {
    uid: u32,
    waiting: VecDeque<AttemptId>,
    unstarted: Vec<SentLaunch>,
    round_bytes: usize,
}

struct SentLaunch {
    attempt: AttemptId,
    bytes: usize,
}

impl LaunchQueue {
    pub(super) fn push(&mut self, uid: u32, attempt: AttemptId) {
        match self.users.iter_mut().find(|user| user.uid == uid) {
            Some(user) => user.waiting.push_back(attempt),
            None => self.users.push_back(UserLaunches { uid, waiting: [attempt].into(), ..UserLaunches::default() }),
        }
    }

    /// Returns the attempts whose launches have not been sent.
    pub(super) fn waiting(&self) -> impl Iterator<Item = AttemptId> {
        self.users.iter().flat_map(|user| user.waiting.iter().copied())
    }

    /// Drops the waiting launches that the node no longer needs.
    pub(super) fn retain_waiting(&mut self, is_needed: impl Fn(AttemptId) -> bool) {
        for user in &mut self.users {
            user.waiting.retain(|attempt| is_needed(*attempt));
        }
    }

    /// Frees the room of the sent launches that the node has begun or given up.
    pub(super) fn retain_unstarted(&mut self, is_unstarted: impl Fn(AttemptId) -> bool) {
        for user in &mut self.users {
            user.unstarted.retain(|sent| is_unstarted(sent.attempt));
            if user.unstarted.is_empty() {
                user.round_bytes = 0;
            }
        }
        self.users.retain(|user| !user.waiting.is_empty() || !user.unstarted.is_empty());
    }

    /// Calls `send` for each launch that there is room for. `send` returns the launch's size in bytes.
    pub(super) fn release(&mut self, mut send: impl FnMut(AttemptId) -> usize) {
        let mut unstarted_bytes: usize =
            self.users.iter().flat_map(|user| &user.unstarted).map(|sent| sent.bytes).sum();
        while unstarted_bytes < UNSTARTED_BYTES
            && let Some(mut user) = self.take_next_user()
            && let Some(attempt) = user.waiting.pop_front()
        {
            let bytes = send(attempt);
            unstarted_bytes += bytes;
            user.round_bytes += bytes;
            user.unstarted.push(SentLaunch { attempt, bytes });
            self.users.push_back(user);
        }
    }

    fn take_next_user(&mut self) -> Option<UserLaunches> {
        let next = self.users.iter().position(|user| !user.waiting.is_empty() && user.round_bytes < ROUND_BYTES)?;
        self.users.remove(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// User 1 has the jobs from 100, user 2 those from 200, and so on.
    fn queue_of(users: u32, jobs_each: u32) -> LaunchQueue {
        let mut queue = LaunchQueue::default();
        for uid in 1..=users {
            for task in 0..jobs_each {
                queue.push(uid, (JobId(100 * uid + task), Attempt(1)));
            }
        }
        queue
    }

    fn released(queue: &mut LaunchQueue, bytes_each: usize) -> Vec<u32> {
        let mut jobs = Vec::new();
        queue.release(|(job, _)| {
            jobs.push(job.0);
            bytes_each
        });
        jobs
    }

    #[test]
    fn small_launches_go_at_once() {
        assert_eq!(released(&mut queue_of(1, 1000), 5000).len(), 1000);
    }

    #[test]
    fn a_round_waits_for_the_whole_round_before_and_other_users_do_not() {
        let mut queue = queue_of(1, 5);
        assert_eq!(released(&mut queue, 6 << 20), [100, 101]);
        queue.push(2, (JobId(200), Attempt(1)));
        queue.retain_unstarted(|(job, _)| job.0 == 101);
        assert_eq!(released(&mut queue, 6 << 20), [200]);
        queue.retain_unstarted(|(job, _)| job.0 == 200);
        queue.retain_waiting(|(job, _)| job.0 != 102);
        assert_eq!(released(&mut queue, 6 << 20), [103, 104]);
    }

    #[test]
    fn users_take_turns_when_the_node_has_no_room_for_all() {
        let mut queue = queue_of(6, 2);
        for expected in [[100, 200, 300, 400], [500, 600, 101, 201], [301, 401, 501, 601]] {
            assert_eq!(released(&mut queue, 9 << 20), expected);
            assert!(released(&mut queue, 9 << 20).is_empty());
            queue.retain_unstarted(|_| false);
        }
        assert!(queue.users.is_empty());
    }
}
