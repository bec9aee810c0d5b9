//! Sends questions to nodes: what running jobs use at this moment, and what the dashboard needs to know.

use std::{collections::BTreeMap, time::Duration};

use gpun_core::{
    JobId, NodeId, Refusal, State,
    authz::{Call, Caller, Subject},
    command::JobRef,
    node::Node,
};
use gpun_proto::pb;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout_at},
};

use super::{Error, guard::require, service::Service};
use crate::audit;
use crate::leader::event::LoopEvent;

/// How long nodes may take to answer.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Most parts of jobs, one for each job and node, that one request may measure.
const PARTS_MAX: usize = 4096;

impl Service {
    /// Asks a node a question of the dashboard. A refusal becomes [`Error::Denied`], and silence [`Error::NotFound`].
    pub(crate) async fn ask_node(&self, node: &Node, ask: pb::node_ask::Ask) -> Result<pb::node_answer::Answer, Error> {
        let (answer, answered) = oneshot::channel();
        let event = LoopEvent::Ask { node: node.id, ask, answer };
        send_event(&self.events, event).await?;
        match timeout_at(Instant::now() + ANSWER_TIMEOUT, answered).await {
            Ok(Ok(pb::node_answer::Answer::Refused(why))) => Err(Error::Denied(format!("{}: {why:.500}.", node.name))),
            Ok(Ok(answer)) => Ok(answer),
            _ => Err(Error::NotFound(format!("{} is not responding to the controller.", node.name))),
        }
    }

    /// Asks the nodes of the referenced jobs what these use. Only a job's owner and operators may ask.
    pub(crate) async fn measure_jobs(&self, caller: &Caller, wanted: &JobRef) -> Result<Vec<pb::JobUse>, Error> {
        let _slot = self.listings.slot(caller.uid()).await?;
        audit::name("measure job");
        let view = self.view();
        let referenced = view.jobs_meant(std::slice::from_ref(wanted));
        if referenced.is_empty() {
            return Err(Refusal::UnknownJob.into());
        }
        for job in &referenced {
            require(&view, caller, Call::InspectJob, Subject::Job(job))?;
        }
        let mut running: Vec<(JobId, Vec<NodeId>)> = Vec::new();
        for job in &referenced {
            if let Some(run) = &job.run {
                running.push((job.id, run.allocs.iter().map(|alloc| alloc.node).collect()));
            }
        }
        let parts: usize = running.iter().map(|(_, nodes)| nodes.len()).sum();
        if parts > PARTS_MAX {
            return Err(Error::Invalid(format!(
                "cannot measure {parts} jobs and parts of jobs at once, only {PARTS_MAX}: name some of the tasks"
            )));
        }

        // All questions are sent before any answer is awaited, so the nodes work in parallel.
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let mut waiting = Vec::new();
        for (job, nodes) in running {
            let (answers, receiver) = mpsc::channel(nodes.len().max(1));
            let event = LoopEvent::Measure { job, nodes: nodes.clone(), answers };
            send_event(&self.events, event).await?;
            waiting.push((job, nodes, receiver));
        }
        let mut jobs = Vec::new();
        for (job, nodes, receiver) in waiting {
            let nodes = collect_usage(&view, &nodes, receiver, deadline).await;
            jobs.push(pb::JobUse { job_id: job.0, nodes });
        }
        Ok(jobs)
    }
}

/// Hands an event to the leader's loop. If the loop has ended, the client may try again with the next leader.
async fn send_event(events: &mpsc::Sender<LoopEvent>, event: LoopEvent) -> Result<(), Error> {
    events.send(event).await.map_err(|_| Error::Unavailable("the controller is stopping".to_owned()))
}

/// Collects the answers about one job. Nodes that have not answered by the deadline are marked as silent.
async fn collect_usage(
    state: &State,
    nodes: &[NodeId],
    mut receiver: mpsc::Receiver<(NodeId, Vec<pb::StepUse>)>,
    deadline: Instant,
) -> Vec<pb::NodeUse> {
    let mut answers = BTreeMap::new();
    // The channel closes when no node is left that could answer.
    while let Ok(Some((node, steps))) = timeout_at(deadline, receiver.recv()).await {
        answers.insert(node, steps);
    }
    let mut usage = Vec::with_capacity(nodes.len());
    for id in nodes {
        let steps = answers.remove(id);
        let name = state.node(*id).map(|node| node.name.clone()).unwrap_or_default();
        usage.push(pb::NodeUse { name, silent: steps.is_none(), steps: steps.unwrap_or_default() });
    }
    usage
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stopping_controller_is_unavailable() {
        let (events, inbox) = mpsc::channel(2);
        assert!(send_event(&events, LoopEvent::Leader(gpun_control::Event::Second)).await.is_ok());
        drop(inbox);
        let sent = send_event(&events, LoopEvent::Leader(gpun_control::Event::Second)).await;
        assert!(matches!(sent, Err(Error::Unavailable(_))));
    }
}
