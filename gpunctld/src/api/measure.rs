//! Questions to nodes: what running jobs use at this moment, and what the dashboard needs.

use std::{collections::BTreeMap, time::Duration};

use gpun_core::{
    JobId, NodeId, Refusal,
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
use crate::leader::event::Event;

/// How long nodes may take to answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// Most parts of jobs that are measured for one question.
const PARTS_MAX: usize = 4096;

impl Service {
    /// Asks a node for the dashboard.
    ///
    /// # Errors
    /// It refuses, or does not answer.
    pub async fn ask_node(&self, node: &Node, ask: pb::node_ask::Ask) -> Result<pb::node_answer::Answer, Error> {
        let (answer, answered) = oneshot::channel();
        let asked = Event::Ask { node: node.id, ask, answer };
        self.events.send(asked).await.map_err(|_| Error::Unavailable("the controller is stopping".to_owned()))?;
        match timeout_at(Instant::now() + PATIENCE, answered).await {
            Ok(Ok(pb::node_answer::Answer::Refused(why))) => Err(Error::Denied(format!("{}: {why:.500}.", node.name))),
            Ok(Ok(answer)) => Ok(answer),
            _ => Err(Error::NotFound(format!("{} does not answer the controller.", node.name))),
        }
    }

    /// Asks the nodes of the jobs that a reference means. Only who owns a job, and operators, may know.
    ///
    /// # Errors
    /// There is no such job, or it is another user's.
    pub async fn measure_jobs(&self, caller: &Caller, wanted: &JobRef) -> Result<Vec<pb::JobUse>, Error> {
        let _slot = self.listings.slot(caller.uid()).await?;
        let view = self.view();
        let meant = view.jobs_meant(std::slice::from_ref(wanted));
        if meant.is_empty() {
            return Err(Refusal::UnknownJob.into());
        }
        for job in &meant {
            require(&view, caller, Call::InspectJob, Subject::Job(job))?;
        }
        let running: Vec<(JobId, Vec<NodeId>)> = meant
            .iter()
            .filter_map(|job| Some((job.id, job.run.as_ref()?.allocs.iter().map(|alloc| alloc.node).collect())))
            .collect();
        let parts: usize = running.iter().map(|(_, nodes)| nodes.len()).sum();
        if parts > PARTS_MAX {
            return Err(Error::Invalid(format!(
                "these are {parts} jobs and parts of jobs, and {PARTS_MAX} can be measured at once: name some of the tasks"
            )));
        }
        let until = Instant::now() + PATIENCE;
        let mut waiting = Vec::new();
        for (job, nodes) in running {
            let (answers, heard) = mpsc::channel(nodes.len().max(1));
            let asked = Event::Measure { job, nodes: nodes.clone(), answers };
            self.events.send(asked).await.map_err(|_| Error::internal("the controller is stopping"))?;
            waiting.push((job, nodes, heard));
        }
        let mut jobs = Vec::new();
        for (job, nodes, mut heard) in waiting {
            let mut said = BTreeMap::new();
            // All senders are gone when nobody is left who could answer.
            while let Ok(Some((node, steps))) = timeout_at(until, heard.recv()).await {
                said.insert(node, steps);
            }
            let of_node = |id: &NodeId| {
                let steps = said.remove(id);
                let name = view.node(*id).map(|node| node.name.clone()).unwrap_or_default();
                pb::NodeUse { name, silent: steps.is_none(), steps: steps.unwrap_or_default() }
            };
            jobs.push(pb::JobUse { job_id: job.0, nodes: nodes.iter().map(of_node).collect() });
        }
        Ok(jobs)
    }
}
