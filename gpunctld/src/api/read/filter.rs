//! Decides which jobs a listing shows, by the rules of `squeue`.

use std::collections::BTreeSet;

use gpun_core::{NodeId, Shared, State, authz::is_operator, command::Identity, job::Job};
use gpun_proto::pb;

use super::selection::Selection;
use crate::{api::Error, users::UserDirectory};

/// The conditions of a request for jobs, with names resolved to numbers.
pub(crate) struct JobFilter {
    selection: Selection,
    partitions: Vec<String>,
    states: Vec<u32>,
    completing: bool,
    all_states: bool,
    /// `None` means any node or none. The list is empty if only unknown nodes were named.
    nodes: Option<Vec<NodeId>>,
    default_partition: Option<String>,
    /// The partitions whose jobs are left out.
    hidden: BTreeSet<String>,
}

impl JobFilter {
    /// Builds the filter. Also returns the names of users that are unknown.
    pub(crate) fn new(
        request: &pb::ListJobsRequest,
        caller: &Identity,
        users: &UserDirectory,
        state: &State,
    ) -> Result<(Self, Vec<String>), Error> {
        let hides = request.no_hidden && request.partitions.is_empty() && !is_operator(state, caller);
        let hidden = state.partitions().filter(|partition| hides && partition.hidden);
        let mut selection =
            Selection::new(&request.jobs, &request.users, &request.names, &request.accounts, users, state)?;
        if request.mine {
            selection.uids.get_or_insert_default().insert(caller.uid, users.name_of(caller.uid));
        }
        let unknown = std::mem::take(&mut selection.unknown_users);
        let known_nodes = request.nodes.iter().filter_map(|name| state.node_named(name)).map(|node| node.id);
        let filter = Self {
            selection,
            partitions: request.partitions.clone(),
            states: request.states.clone(),
            completing: request.completing,
            all_states: request.all_states,
            nodes: if request.nodes.is_empty() { None } else { Some(known_nodes.collect()) },
            default_partition: state.default_partition().map(|partition| partition.name.clone()),
            hidden: hidden.map(|partition| partition.name.clone()).collect(),
        };
        Ok((filter, unknown))
    }

    /// Returns the jobs that may match: the named ones, or all if the request names none.
    pub(crate) fn candidates<'a>(&self, state: &'a State) -> Box<dyn Iterator<Item = &'a Shared<Job>> + 'a> {
        self.selection.candidates(state)
    }

    pub(crate) fn matches(&self, job: &Job) -> bool {
        self.state_matches(job)
            && self.selection.matches(job)
            && self.partition_matches(job)
            && self.node_matches(job)
            && !self.is_hidden(job)
    }

    fn state_matches(&self, job: &Job) -> bool {
        if self.all_states {
            return true;
        }
        if self.states.is_empty() && !self.completing {
            return !job.is_over();
        }
        (self.completing && job.is_completing()) || self.states.contains(&job.state.number())
    }

    fn partition_matches(&self, job: &Job) -> bool {
        self.partitions.is_empty() || self.partitions_of(job).iter().any(|name| self.partitions.contains(name))
    }

    /// Returns whether the job runs, or could only run, in hidden partitions.
    fn is_hidden(&self, job: &Job) -> bool {
        if self.hidden.is_empty() {
            return false;
        }
        let names = self.partitions_of(job);
        !names.is_empty() && names.iter().all(|name| self.hidden.contains(name))
    }

    /// Returns the partition that the job was placed in, or else those that it may start in.
    fn partitions_of<'a>(&'a self, job: &'a Job) -> &'a [String] {
        match &job.run {
            Some(run) => std::slice::from_ref(&run.partition),
            None if job.spec.partitions.is_empty() => self.default_partition.as_slice(),
            None => &job.spec.partitions,
        }
    }

    fn node_matches(&self, job: &Job) -> bool {
        let Some(nodes) = &self.nodes else { return true };
        job.run.iter().flat_map(|run| &run.allocs).any(|alloc| nodes.contains(&alloc.node))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)]

    use gpun_core::{
        Command, Digest, Entry, RequestId, TimeMs,
        command::{Blob, ENTRY_VERSION, Submit},
        job::Owner,
        mirror::Discard,
        partition::Partition,
        settings::Settings,
        spec::JobSpec,
    };

    use super::*;

    fn blob(number: u8) -> Blob {
        Blob { digest: Digest([number; 32]), bytes: vec![number] }
    }

    fn request(no_hidden: bool, partitions: &[&str]) -> pb::ListJobsRequest {
        let partitions = partitions.iter().map(|name| (*name).to_owned()).collect();
        pb::ListJobsRequest { no_hidden, partitions, ..Default::default() }
    }

    #[test]
    fn jobs_in_hidden_partitions_are_for_those_who_ask_and_for_operators() {
        let hidden = Partition { hidden: true, is_default: false, ..Partition::all_nodes("dark") };
        let partitions = vec![Partition::all_nodes("open"), hidden];
        let mut commands = vec![Command::Configure { settings: Box::new(Settings::default()), partitions }];
        for (number, names) in [(1, vec![]), (2, vec!["dark"]), (3, vec!["dark", "open"])] {
            let partitions = names.into_iter().map(str::to_owned).collect();
            commands.push(Command::Submit(Box::new(Submit {
                request: RequestId([number; 16]),
                owner: Owner { uid: 1000, gid: 1000, ..Owner::default() },
                spec: JobSpec { partitions, ..JobSpec::default() },
                script: Digest([1; 32]),
                environment: Digest([2; 32]),
                blobs: vec![blob(1), blob(2)],
                components: Vec::new(),
                submitter: None,
            })));
        }
        let mut state = State::default();
        state.apply(Entry { version: ENTRY_VERSION, stamp: TimeMs(1), commands }, &mut Discard);
        let rows: [(u32, pb::ListJobsRequest, &[u32]); 4] = [
            (1000, request(true, &[]), &[1, 3]),
            (1000, request(false, &[]), &[1, 2, 3]),
            (1000, request(true, &["dark"]), &[2, 3]),
            (0, request(true, &[]), &[1, 2, 3]),
        ];
        for (uid, request, expected) in rows {
            let caller = Identity { uid, gid: uid };
            let (filter, _) = JobFilter::new(&request, &caller, &UserDirectory::default(), &state).expect("understood");
            let seen: Vec<u32> = state.jobs().filter(|job| filter.matches(job)).map(|job| job.id.0).collect();
            assert_eq!(seen, expected, "{uid} {request:?}");
        }
    }
}
