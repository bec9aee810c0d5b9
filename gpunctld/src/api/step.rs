//! Creates and finds job steps. The reply tells the client all that it needs to reach the step's nodes.

use gpun_compat::{submit::environment::gpus_of, text::masks};
use gpun_core::{
    Command, Digest, JobId, Outcome, Refusal, RequestId, State,
    authz::{Call, Caller, Subject},
    bounds::check_step,
    job::NodeAlloc,
    node::signature,
    step::{NewStep, StepAlloc, StepLocality, StepSpec},
    topology::switches_above,
};
use gpun_proto::{pb, step::token_digest};

use super::{Error, guard::require, service::Service};
use crate::{audit, leader::launch};

/// Shorter tokens could be guessed.
const TOKEN_BYTES_MIN: usize = 16;

impl Service {
    /// Creates a step. Anyone who shows `token` to the step's nodes may join it.
    pub(crate) async fn create_step(
        &self,
        caller: &Caller,
        job: JobId,
        request: RequestId,
        spec: StepSpec,
        token: &[u8],
    ) -> Result<pb::StepMade, Error> {
        audit::name("enter job");
        check_step(&spec)?;
        if token.len() < TOKEN_BYTES_MIN {
            return Err(Error::Invalid(format!("a step's token must have at least {TOKEN_BYTES_MIN} bytes")));
        }
        self.require_for_job(caller, Call::EnterJob, job)?;
        let new = Box::new(NewStep { job, request, spec, token: token_digest(token) });
        match self.proposer.propose(Command::CreateStep { who: caller.identity().clone(), new }).await? {
            Outcome::StepMade { step, allocs } => Ok(self.describe_step(job, step, &allocs)),
            Outcome::Refused(refusal) => Err(refusal.into()),
            _ => Err(Error::internal("unexpected outcome of a request for a step")),
        }
    }

    /// Finds a running step. Also returns the digest of its token, which lets its user attach to it.
    pub(crate) fn find_step(&self, caller: &Caller, job: JobId, step: u32) -> Result<(pb::StepMade, Digest), Error> {
        audit::name("attach to step");
        let view = self.view();
        require(&view, caller, Call::EnterJob, Subject::Job(view.job(job).ok_or(Refusal::UnknownJob)?))?;
        // There is no refusal for an unknown step. `sattach` prints this one as "Invalid job id specified".
        let found = view.steps_of(job).find(|candidate| candidate.number == step).ok_or(Refusal::UnknownJob)?;
        Ok((self.describe_step(job, step, &found.allocs), found.token))
    }

    /// Returns the host key of a job's SSH server. Call it only for callers who may start a step in the job.
    ///
    /// It is the private key. All jobs of a user share it, so `ssh` does not see a changed key with each new job.
    pub(super) fn ssh_key(&self, job: JobId) -> Vec<u8> {
        self.view().job(job).map(|job| self.keys.authority().ssh_key(job.owner.uid).to_vec()).unwrap_or_default()
    }

    fn describe_step(&self, job: JobId, step: u32, allocs: &[StepAlloc]) -> pb::StepMade {
        let view = self.view();
        let run = view.job(job).and_then(|job| job.run.as_ref());
        let job_allocs: &[NodeAlloc] = run.map_or(&[], |run| run.allocs.as_slice());
        let sealed = view.job(job).is_some_and(|job| job.spec.is_sealed());
        let defaults = &view.settings().step_defaults;
        pb::StepMade {
            step,
            nodes: allocs.iter().map(|alloc| self.describe_step_node(&view, job_allocs, alloc)).collect(),
            kill_wait_s: view.settings().kill_wait_s,
            environment: launch::job_environment(&view, job, &self.about.cluster_dir),
            // The gRPC handler fills this in, and only for a new step that asks for SSH.
            ssh_key: Vec::new(),
            sealed,
            // A sealed job does not use the site's MPI, and has to stay savable.
            mpi_default: if sealed { String::new() } else { defaults.mpi.clone().unwrap_or_default() },
            kill_on_bad_exit_default: defaults.kill_on_bad_exit,
            wait_default_s: defaults.wait_s,
        }
    }

    fn describe_step_node(&self, state: &State, job_allocs: &[NodeAlloc], alloc: &StepAlloc) -> pb::StepNode {
        let node = state.node(alloc.node);
        let job_alloc = job_allocs.iter().find(|job_alloc| job_alloc.node == alloc.node);
        let (job_gpus, gpu_details) = match (node, job_alloc) {
            (Some(node), Some(job_alloc)) => gpus_of(node, job_alloc),
            _ => (Vec::new(), Vec::new()),
        };
        // A step without generic resources of its own gets all of the job's GPUs.
        let gpus: Vec<u32> = match (node, &alloc.gres) {
            (Some(node), Some(gres)) => node.inventory.gpus_used(gres).iter().collect(),
            _ => job_gpus.clone(),
        };
        // Inside the job, GPUs are numbered by their position among the job's.
        let positions = gpus.iter().filter_map(|gpu| job_gpus.iter().position(|job_gpu| job_gpu == gpu));
        let masks = masks::of_job(&gpu_details).into_iter().map(|entries| pb::GpuMasks {
            entries: entries.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        });
        let address = self.volatile.health_of(alloc.node).steps_at;
        let locality = node.and_then(|node| StepLocality::of(&node.inventory, &alloc.cpus, &gpus));
        pb::StepNode {
            name: node.map(|node| node.name.clone()).unwrap_or_default(),
            signature: node.map(|node| signature(&node.name, &node.inventory.host_name)).unwrap_or_default(),
            tasks: alloc.tasks,
            cpus: alloc.cpus.len() as u32,
            address: address.map(|address| address.to_string()).unwrap_or_default(),
            visible_gpus: positions.map(|position| position as u32).collect(),
            job_gpus: job_gpus.len() as u32,
            masks: masks.collect(),
            locality: locality.map(|locality| gpun_proto::encode(&locality)).unwrap_or_default(),
            switches: node.map(|node| switches_above(&state.settings().switches, &node.name)).unwrap_or_default(),
            gpus,
        }
    }
}
