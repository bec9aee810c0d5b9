//! Answers questions about sealed jobs whose delivering machine is away, or cannot deliver.

use gpun_core::{
    State,
    authz::{Call, Caller, Subject, authorize},
    job::Job,
    node::Liveness,
    view::WhyView,
};
use gpun_depot::location;
use gpun_proto::{
    encode,
    pb::{self, node_answer::Answer, node_ask::Ask},
};

use super::{Error, service::Service};

impl Service {
    /// Lists those jobs for an operator. Anybody else gets none.
    pub(crate) fn waiting_deliveries(&self, caller: &Caller) -> Vec<pb::WaitingDelivery> {
        let state = self.view();
        if authorize(&state, caller, Call::ChangeCluster, Subject::Any).is_err() {
            return Vec::new();
        }
        let waiting = state.unsettled_sealed_jobs().filter(|job| state.delivery_absence(job).is_some());
        let described = waiting.map(|job| pb::WaitingDelivery {
            job_id: job.id.0,
            user: job.owner.user.clone(),
            folder: job.spec.work_dir.clone(),
            machine: machine_of(job).to_owned(),
            is_stranded: state.is_stranded(job),
        });
        described.collect()
    }

    /// Adds why the sync agent fails for which the first of these jobs is waiting. The others are its tasks.
    pub(super) async fn explain_sync_agent(&self, caller: &Caller, answers: &mut [WhyView]) {
        let state = self.view();
        let has_sync_agent = |answer: &&mut WhyView| {
            let job = &answer.job.job;
            let mut served = state.ported(job.delivering_node().unwrap_or_default(), job.owner.uid);
            authorize(&state, caller, Call::InspectJob, Subject::Job(job)).is_ok()
                && served.any(|other| other.id == job.id)
        };
        let Some(answer) = answers.iter_mut().find(has_sync_agent) else { return };
        let node = state.node_named(machine_of(&answer.job.job)).filter(|node| node.liveness == Liveness::Up);
        let Some(node) = node else { return };
        let job = &answer.job.job;
        match self.ask_node(node, Ask::SyncAgentProblem(job.desk().map_or(job.owner.uid, |account| account.uid))).await
        {
            Ok(Answer::Output(problem)) if !problem.bytes.is_empty() => answer.delivery.push(format!(
                "{} cannot bring its files home, and keeps trying: {:.500}. Tell an operator.",
                node.name,
                String::from_utf8_lossy(&problem.bytes).trim()
            )),
            Ok(_) => {}
            Err(error) => tracing::debug!(node = node.name, %error, "cannot ask for the state of a sync agent"),
        }
    }

    /// Reads a sealed job's output on its delivering machine, or else on one that proves to have the same folder.
    pub(crate) async fn read_sealed_output(
        &self,
        state: &State,
        job: &Job,
        path: &str,
        from: Option<u64>,
    ) -> Result<Answer, Error> {
        let request = pb::ReadOutput { owner: encode(&*job.owner), from, ..pb::ReadOutput::default() };
        let mut problem = format!(
            "{} was removed from the cluster, and no other machine is known to have the file.",
            machine_of(job)
        );
        if let Some(node) = job.delivering_node().and_then(|name| state.node_named(name)).filter(|node| !node.dismissed)
        {
            let may_be_replaced =
                state.machines().members.get(&node.name).is_some_and(|machine| machine.since > job.submitted);
            match self.ask_node(node, Ask::Output(pb::ReadOutput { path: path.to_owned(), ..request.clone() })).await {
                Err(error) if may_be_replaced || matches!(error, Error::NotFound(_)) => problem = error.to_string(),
                answered => return answered,
            }
        }
        let request = pb::ReadOutput { location: location::of_job(job), path_at_location: path.to_owned(), ..request };
        for node in state.delivery_candidates(job).collect::<Vec<_>>() {
            match self.ask_node(node, Ask::Output(request.clone())).await {
                Err(error) => {
                    tracing::debug!(node = node.name, %error, "cannot read a job's output; trying the next node")
                }
                answered => return answered,
            }
        }
        Err(Error::NotFound(problem))
    }
}

fn machine_of(job: &Job) -> &str {
    job.spec.workspace.as_ref().map_or("", |workspace| &workspace.porter)
}
