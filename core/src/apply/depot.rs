//! What the depot says of jobs, and which jobs may be sealed.

use super::Applying;
use crate::{
    JobId, Refusal, State,
    checkpoint::WHY_MAX,
    depot::{News, Undelivered},
    job::{EndCause, EndOrder, ExitStatus, Job, JobState, Reason},
    node::Node,
    partition::Partition,
    spec::JobSpec,
    version,
};

impl Applying<'_> {
    /// News that comes twice, or too late, changes nothing.
    pub(super) fn hear_depot(&mut self, news: &News) -> u32 {
        let now = self.now;
        let short = |why: &str| why.chars().take(2 * WHY_MAX).collect::<String>();
        match news {
            News::Image(digest) => {
                let all = self.state.derived.awaiting_images.range((*digest, JobId(0))..=(*digest, JobId(u32::MAX)));
                let all: Vec<JobId> = all.map(|(_, id)| *id).collect();
                let is_there = |job: &mut Job| job.spec.make_mut().image.iter_mut().for_each(|one| one.is_there = true);
                all.into_iter().filter_map(|id| self.change(id, is_there)).count() as u32
            }
            News::Copied(id, list, bytes) => self.change_if(*id, Job::awaits_copy, |job| {
                if let Some(workspace) = &mut job.spec.make_mut().workspace {
                    (workspace.list, workspace.bytes) = (Some(*list), *bytes);
                }
            }),
            News::Delivered(id) => self.change_if(*id, has_files_left, |job| job.undelivered = None),
            News::Kept(id, why) => {
                let may_be_kept = if self.version >= version::DEPARTURES { has_files_left } else { Job::is_returning };
                self.change_if(*id, may_be_kept, |job| job.undelivered = Some(Undelivered::Kept(short(why))))
            }
            News::Held(id, why) => self.change_if(*id, is_starting, |job| {
                job.forget_copy();
                job.reason_text = Some(short(why));
                job.end_order = Some(EndOrder { cause: EndCause::Requeue { hold: true }, since: now });
            }),
            News::Failed(id, why) => self.change_if(
                *id,
                |job| job.awaits_depot() || has_files_left(job),
                |job| {
                    let reason = if job.awaits_depot() { Reason::LaunchFailure } else { job.reason };
                    job.finish(now, JobState::Failed, reason);
                    (job.exit, job.undelivered) = (ExitStatus { code: job.exit.code.max(1), ..job.exit }, None);
                    job.reason_text = Some(short(why));
                },
            ),
        }
    }

    fn change_if(&mut self, id: JobId, test: impl Fn(&Job) -> bool, how: impl FnOnce(&mut Job)) -> u32 {
        let is_meant = self.state.job(id).is_some_and(|job| test(job));
        (is_meant && self.change(id, how).is_some()).into()
    }

    /// Has the node of a job's porter told again what it shall do.
    pub(super) fn tell_porter(&mut self, job: &Job) {
        let named = job.spec.workspace.as_ref().and_then(|one| self.state.derived.node_names.get(&one.porter));
        if let Some(node) = named.and_then(|id| self.state.nodes.get_mut(id)) {
            node.make_mut();
        }
    }
}

fn is_starting(job: &Job) -> bool {
    job.holds_resources() && job.end_order.is_none() && job.run.as_ref().is_some_and(|run| run.launched.is_none())
}

fn has_files_left(job: &Job) -> bool {
    job.state.is_final() && !job.holds_resources() && job.undelivered.is_some()
}

fn refuse(why: impl Into<String>) -> Result<(), Refusal> {
    Err(Refusal::Sealing { why: why.into() })
}

/// Refuses a sealed job that could never run or return, and a plain one that needs a machine which is apart.
pub(super) fn admit_sealing(state: &State, spec: &JobSpec, partition: &Partition) -> Result<(), Refusal> {
    let Some(workspace) = &spec.workspace else {
        let is_apart = |name: &&String| state.node_named(name).is_some_and(|node| node.inventory.apart);
        let (required, choice) = spec.named_nodes();
        let named =
            required.iter().find(is_apart).or(choice.first().filter(|_| choice.iter().all(|one| is_apart(&one))));
        let mut nodes = state.nodes_of(partition).peekable();
        let only_apart = nodes.peek().is_some() && nodes.all(|node| node.inventory.apart);
        let advice = if spec.client.is_some() { "use sbatch --workspace=sync" } else { "add --workspace=sync" };
        return match named {
            _ if partition.seals && spec.client.is_none() && !spec.needs_home => Err(Refusal::WorkspaceWanted),
            Some(name) => refuse(format!("{name} does not have your home: {advice}")),
            None if only_apart => refuse(format!("no node of partition {} has your home: {advice}", partition.name)),
            None => Ok(()),
        };
    };
    let can_port = |node: &Node| node.inventory.has_depot && !state.machines.is_lent(&node.name);
    let can_seal =
        |node: &Node| node.inventory.seals && (spec.node_list.is_empty() || spec.node_list.contains(&node.name));
    if spec.nodes_min() > 1 || spec.nodes_max != Some(1) || spec.client.is_some() {
        refuse("a job with --workspace=sync is a batch job on one node")
    } else if spec.image.is_none() {
        refuse("a job with --workspace=sync needs an image")
    } else if !state.node_named(&workspace.porter).is_some_and(|node| can_port(node)) {
        refuse(format!("{} cannot bring results home: it is lent, or runs an earlier version", workspace.porter))
    } else if !spec.hold && !state.nodes_of(partition).any(|node| can_seal(node)) {
        refuse("none of its nodes can run a job with --workspace=sync: `gpun doctor` on a node says what is missing")
    } else {
        Ok(())
    }
}
