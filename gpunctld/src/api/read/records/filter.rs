//! Decides which records a request for accounting selects, by the rules of `sacct`.

use std::collections::BTreeSet;

use gpun_core::{
    Shared, State, TimeLimit, TimeMs,
    history::{AttemptEnd, AttemptRecord, RecordKey},
    job::{Job, JobState},
    run::Run,
};
use gpun_proto::pb;
use gpun_raft_store::MirrorRead;

use super::history;
use crate::{
    api::{
        Error,
        read::selection::{Selection, is_listed},
    },
    users::UserDirectory,
};

/// The conditions of a request, with names resolved to numbers.
pub(super) struct RecordFilter {
    selection: Selection,
    gids: BTreeSet<u32>,
    nodes: BTreeSet<String>,
    window: Option<TimeWindow>,
    request: pb::ListRecordsRequest,
    default_partition: Option<String>,
}

impl RecordFilter {
    /// Builds the filter. Unknown users and groups are reported in `reply`.
    pub(super) fn new(
        request: &pb::ListRecordsRequest,
        users: &UserDirectory,
        state: &State,
        reply: &mut pb::ListRecordsReply,
    ) -> Result<Self, Error> {
        let mut selection =
            Selection::new(&request.jobs, &request.users, &request.names, &request.accounts, users, state)?;
        reply.unknown_users = std::mem::take(&mut selection.unknown_users);
        let mut gids = BTreeSet::new();
        for name in &request.groups {
            if let Some(gid) = users.gid_of_group(name) {
                gids.insert(gid);
            } else {
                reply.unknown_groups.push(name.clone());
            }
        }
        Ok(Self {
            selection,
            gids,
            nodes: request.nodes.iter().cloned().collect(),
            window: TimeWindow::of(request),
            request: request.clone(),
            default_partition: state.default_partition().map(|partition| partition.name.clone()),
        })
    }

    /// Returns the jobs in the state that have not ended and may match.
    pub(super) fn live_candidates<'a>(&self, state: &'a State) -> Vec<&'a Shared<Job>> {
        self.selection.candidates(state).filter(|job| self.selection.matches(job) && !job.is_over()).collect()
    }

    /// Returns the keys of the records on disk that may match. Uses the narrowest index that the request allows: by
    /// job, by user or by time.
    pub(super) fn stored_candidates(
        &self,
        state: &State,
        mirror: &dyn MirrorRead,
    ) -> Result<BTreeSet<RecordKey>, Error> {
        let (from_s, until_s) = self.window.as_ref().map_or((0, u64::MAX), |window| (window.from_s, window.until_s));
        let end_ms = self.request.arrived_by_ms.unwrap_or(until_s.saturating_add(1).saturating_mul(1000));
        let period = history::Period { start: TimeMs(0).plus_s(from_s), end: TimeMs(end_ms) };
        let mut keys = BTreeSet::new();
        if !self.selection.jobs.is_empty() {
            for wanted in &self.selection.jobs {
                match self.request.latest_max {
                    Some(most) => keys.extend(history::latest_keys(mirror, wanted.job, most)?),
                    None => history::add_keys_of_job(mirror, wanted.job, &mut keys)?,
                }
            }
        } else if let Some(uids) = &self.selection.uids {
            for uid in uids.keys() {
                period.add_keys_of_user(mirror, *uid, &mut keys)?;
            }
        } else {
            period.add_keys(state, mirror, &mut keys)?;
        }
        Ok(keys)
    }

    pub(super) fn matches(&self, record: &AttemptRecord) -> bool {
        let job = &record.view.job;
        let run = job.run.as_ref();
        let node_count = run.map_or(0, |run| run.allocs.len() as u64);
        let limit_minutes = match job.time_limit {
            TimeLimit::Seconds(seconds) => seconds / 60,
            _ => u64::MAX,
        };
        let request = &self.request;
        let named = &self.selection.jobs;
        (named.is_empty() || named.iter().any(|wanted| wanted.means(job)))
            && self.selection.matches(job)
            && (self.gids.is_empty() || self.gids.contains(&job.owner.gid))
            && is_listed(&request.qos, job.spec.qos.as_deref().unwrap_or("normal"))
            && self.partition_matches(record)
            && (self.nodes.is_empty() || record.view.nodes.iter().any(|node| self.nodes.contains(node)))
            && is_between(node_count, request.nodes_min, request.nodes_max)
            && is_between(run.map_or(0, Run::cpus), request.cpus_min, request.cpus_max)
            && is_between(limit_minutes, request.limit_min, request.limit_max)
            && self.window.as_ref().is_none_or(|window| window.matches(record))
    }

    fn partition_matches(&self, record: &AttemptRecord) -> bool {
        let wanted = &self.request.partitions;
        if wanted.is_empty() {
            return true;
        }
        if record.view.partitions.is_empty() {
            return self.default_partition.as_ref().is_some_and(|name| wanted.contains(name));
        }
        record.view.partitions.iter().any(|name| wanted.contains(name))
    }
}

/// Returns whether `value` is within the bounds. A `max` of 0 means no upper bound.
fn is_between(value: u64, min: u32, max: u32) -> bool {
    value >= u64::from(min) && (max == 0 || value <= u64::from(max))
}

/// A span of time in whole seconds since 1970, and the states that a job must have had in it.
#[derive(Debug, Clone)]
struct TimeWindow {
    from_s: u64,
    until_s: u64,
    states: Vec<u32>,
    /// Attempts that ended by being requeued match too.
    requeued: bool,
    /// The jobs were asked for by their ids.
    is_named: bool,
    /// A job that has not become eligible has not begun to wait.
    only_eligible: bool,
}

impl TimeWindow {
    /// Returns `None` if the request has neither an end time nor states.
    fn of(request: &pb::ListRecordsRequest) -> Option<Self> {
        if request.until_ms == 0 && request.states.is_empty() && !request.requeued {
            return None;
        }
        Some(Self {
            from_s: request.from_ms / 1000,
            until_s: if request.until_ms > 0 { request.until_ms / 1000 } else { u64::MAX },
            states: request.states.clone(),
            requeued: request.requeued,
            is_named: !request.jobs.is_empty(),
            only_eligible: request.only_eligible,
        })
    }

    /// Returns whether the job had one of the states at some time in the window. Without states, it only has to have
    /// been in the queue.
    fn matches(&self, record: &AttemptRecord) -> bool {
        if self.states.is_empty() && !self.requeued {
            // A job that is named is shown even while it waits for its begin time.
            let job = &record.view.job;
            let had_arrived = self.was_eligible(job) || (self.is_named && job.submitted.as_s() <= self.until_s);
            return had_arrived && !self.ended_before(record);
        }
        if self.requeued && self.ended_within(record) && record.end == AttemptEnd::Requeued {
            return true;
        }
        JobState::ALL.into_iter().any(|state| self.states.contains(&state.number()) && self.had_state(record, state))
    }

    fn had_state(&self, record: &AttemptRecord, state: JobState) -> bool {
        let job = &record.view.job;
        let started_s = job.run.as_ref().map(|run| run.launched.unwrap_or(run.placed).as_s());
        let ran = started_s.is_some_and(|started_s| started_s < self.until_s) && !self.ended_before(record);
        match state {
            JobState::Pending => match started_s {
                Some(started_s) => self.was_eligible(job) && started_s > self.from_s,
                None => self.was_eligible(job) && !self.ended_before(record),
            },
            JobState::Running => ran,
            JobState::Suspended => ran && job.state == state,
            JobState::NodeFail => {
                self.ended_within(record) && (job.state == state || record.end == AttemptEnd::NodeFail)
            }
            _ => self.ended_within(record) && job.state == state && record.end == AttemptEnd::WithJob,
        }
    }

    /// Returns whether the job began to wait by the end of the window.
    fn was_eligible(&self, job: &Job) -> bool {
        if self.only_eligible && job.eligible.is_none() && job.run.is_none() {
            return false;
        }
        // The last second counts, because a window often ends now, and a job may come and go within this second.
        job.eligible.unwrap_or(job.submitted).as_s() <= self.until_s
    }

    fn ended_before(&self, record: &AttemptRecord) -> bool {
        attempt_end_s(record).is_some_and(|end_s| end_s < self.from_s)
    }

    fn ended_within(&self, record: &AttemptRecord) -> bool {
        attempt_end_s(record).is_some_and(|end_s| (self.from_s..=self.until_s).contains(&end_s))
    }
}

/// Returns when the attempt ended, if it has.
fn attempt_end_s(record: &AttemptRecord) -> Option<u64> {
    let job = &record.view.job;
    if job.state.is_final() || record.end != AttemptEnd::WithJob { job.ended.map(TimeMs::as_s) } else { None }
}

#[cfg(test)]
mod tests {
    use gpun_core::{history::view, testing};

    use super::*;

    #[test]
    fn a_job_that_is_not_eligible_is_listed_only_by_its_id() {
        let pending = vec![JobState::Pending.number()];
        // Each row has when the job is eligible, whether it is named, the states asked for, and whether it is listed.
        for (eligible, is_named, states, is_listed) in [
            (Some(TimeMs(5_000)), false, Vec::new(), true),
            (Some(TimeMs(5_000)), false, pending.clone(), true),
            (Some(TimeMs(50_000)), false, Vec::new(), false),
            (None, false, Vec::new(), false),
            (None, true, Vec::new(), true),
            (None, true, pending, false),
        ] {
            let job = Job { submitted: TimeMs(5_000), eligible, state: JobState::Pending, ..testing::job() };
            let view = view(&State::default(), &job);
            let record = AttemptRecord { view, end: AttemptEnd::WithJob, steps: Vec::new(), step_places: 0 };
            let window = TimeWindow { from_s: 0, until_s: 10, states, requeued: false, is_named, only_eligible: true };
            assert_eq!(window.matches(&record), is_listed, "{eligible:?} {window:?}");
        }
    }
}
