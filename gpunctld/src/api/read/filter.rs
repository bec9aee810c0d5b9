//! Which jobs a listing shows.

use std::collections::BTreeSet;

use gpun_core::{State, authz::is_operator, command::Identity, job::Job};
use gpun_proto::pb;

use super::selection::Selection;
use crate::{api::Error, users::Users};

/// A request for jobs, understood.
pub struct Filter {
    selection: Selection,
    partitions: Vec<String>,
    states: Vec<u32>,
    completing: bool,
    all_states: bool,
    nodes: Vec<gpun_core::NodeId>,
    on_nodes: bool,
    default_partition: Option<String>,
    hidden: BTreeSet<String>,
}

impl Filter {
    /// Understands a request; also tells the users that nobody knows.
    pub fn new(
        request: &pb::ListJobsRequest,
        caller: &Identity,
        users: &Users,
        state: &State,
    ) -> Result<(Self, Vec<String>), Error> {
        let hides = request.no_hidden && request.partitions.is_empty() && !is_operator(state, caller);
        let hidden = state.partitions().filter(|partition| hides && partition.hidden);
        let mut selection = Selection::new(&request.jobs, &request.users, &request.names, &request.accounts, users)?;
        if request.mine {
            selection.uids.get_or_insert_default().insert(caller.uid);
        }
        let unknown = std::mem::take(&mut selection.unknown_users);
        let filter = Self {
            selection,
            partitions: request.partitions.clone(),
            states: request.states.clone(),
            completing: request.completing,
            all_states: request.all_states,
            nodes: request.nodes.iter().filter_map(|name| state.node_named(name)).map(|node| node.id).collect(),
            on_nodes: !request.nodes.is_empty(),
            default_partition: state.default_partition().map(|partition| partition.name.clone()),
            hidden: hidden.map(|partition| partition.name.clone()).collect(),
        };
        Ok((filter, unknown))
    }

    /// The records that may match: only those named, where jobs are named.
    pub fn candidates<'a>(&self, state: &'a State) -> Box<dyn Iterator<Item = &'a gpun_core::Shared<Job>> + 'a> {
        self.selection.candidates(state)
    }

    /// True if the job is to be shown.
    pub fn matches(&self, job: &Job) -> bool {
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
        let wanted = |name: &String| self.partitions.contains(name);
        self.partitions.is_empty()
            || match &job.run {
                Some(run) => wanted(&run.partition),
                None if job.spec.partitions.is_empty() => self.default_partition.iter().any(wanted),
                None => job.spec.partitions.iter().any(wanted),
            }
    }

    /// True if the job runs, or could only run, in hidden partitions.
    fn is_hidden(&self, job: &Job) -> bool {
        let hidden = |name: &String| self.hidden.contains(name);
        !self.hidden.is_empty()
            && match &job.run {
                Some(run) => hidden(&run.partition),
                None if job.spec.partitions.is_empty() => self.default_partition.iter().any(hidden),
                None => job.spec.partitions.iter().all(hidden),
            }
    }

    fn node_matches(&self, job: &Job) -> bool {
        !self.on_nodes || job.run.iter().flat_map(|run| &run.allocs).any(|alloc| self.nodes.contains(&alloc.node))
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

    #[test]
    fn jobs_in_hidden_partitions_are_for_those_who_ask_and_for_operators() {
        let hidden = Partition { hidden: true, is_default: false, ..Partition::all_nodes("dark") };
        let partitions = vec![Partition::all_nodes("open"), hidden];
        let mut commands = vec![Command::Configure { settings: Box::new(Settings::default()), partitions }];
        let blob = |number| Blob { digest: Digest([number; 32]), bytes: vec![number] };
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
        let request = |no_hidden: bool, partitions: &[&str]| pb::ListJobsRequest {
            no_hidden,
            partitions: partitions.iter().map(|name| (*name).to_owned()).collect(),
            ..Default::default()
        };
        let rows: [(u32, pb::ListJobsRequest, &[u32]); 4] = [
            (1000, request(true, &[]), &[1, 3]),
            (1000, request(false, &[]), &[1, 2, 3]),
            (1000, request(true, &["dark"]), &[2, 3]),
            (0, request(true, &[]), &[1, 2, 3]),
        ];
        for (uid, request, right) in rows {
            let caller = Identity { uid, gid: uid };
            let (filter, _) = Filter::new(&request, &caller, &Users::default(), &state).expect("understood");
            let seen: Vec<u32> = state.jobs().filter(|job| filter.matches(job)).map(|job| job.id.0).collect();
            assert_eq!(seen, right, "{uid} {request:?}");
        }
    }
}
