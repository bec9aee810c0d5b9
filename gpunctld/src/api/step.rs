//! Steps: made through the log, and told to who asked with what it needs to reach the nodes.

use gpun_compat::{submit::environment::gpus_of, text::masks};
use gpun_core::{
    Command, Digest, JobId, Outcome, Refusal, RequestId,
    authz::{Call, Caller, Subject},
    bounds::check_step,
    job::NodeAlloc,
    node::{Node, signature},
    step::{NewStep, StepAlloc, StepSpec},
};
use gpun_proto::{pb, step::token_digest};

use super::{Error, guard::require, service::Service};
use crate::leader::launch;

/// Shorter tokens could be guessed.
const TOKEN_BYTES_MIN: usize = 16;

impl Service {
    /// Makes a step. Whoever shows the token to its nodes may join it.
    ///
    /// # Errors
    /// [`Error::Refused`], or it was not written down.
    pub async fn create_step(
        &self,
        caller: &Caller,
        job: JobId,
        request: RequestId,
        spec: StepSpec,
        token: &[u8],
    ) -> Result<pb::StepMade, Error> {
        check_step(&spec)?;
        if token.len() < TOKEN_BYTES_MIN {
            return Err(Error::Invalid(format!("a step's token has at least {TOKEN_BYTES_MIN} bytes")));
        }
        self.require_for_job(caller, Call::EnterJob, job)?;
        let new = Box::new(NewStep { job, request, spec, token: token_digest(token) });
        match self.proposer.propose(Command::CreateStep { who: caller.identity().clone(), new }).await? {
            Outcome::StepMade { step, allocs } => Ok(self.made(job, step, &allocs)),
            Outcome::Refused(refusal) => Err(refusal.into()),
            _ => Err(Error::internal("an unexpected outcome of a step's request")),
        }
    }

    /// Finds a step that runs, with the key by which its user looks on.
    ///
    /// # Errors
    /// There is none, or it is another user's.
    pub fn find_step(&self, caller: &Caller, job: JobId, step: u32) -> Result<(pb::StepMade, Digest), Error> {
        let view = self.view();
        require(&view, caller, Call::EnterJob, Subject::Job(view.job(job).ok_or(Refusal::UnknownJob)?))?;
        let found = view.steps_of(job).find(|one| one.number == step).ok_or(Refusal::UnknownJob)?;
        Ok((self.made(job, step, &found.allocs), found.token))
    }

    /// The host key of a job's SSH server; it is for those who may start a step in it.
    pub(super) fn ssh_key(&self, job: JobId) -> Vec<u8> {
        self.view().job(job).map(|job| self.keys.authority().ssh_key(job.owner.uid).to_vec()).unwrap_or_default()
    }

    fn made(&self, job: JobId, step: u32, allocs: &[StepAlloc]) -> pb::StepMade {
        let view = self.view();
        let of_job: &[NodeAlloc] =
            view.job(job).and_then(|job| job.run.as_ref()).map_or(&[], |run| run.allocs.as_slice());
        let node = |alloc: &StepAlloc| {
            let node = view.node(alloc.node);
            let held = node.zip(of_job.iter().find(|held| held.node == alloc.node));
            let (held, known) = held.map(|(node, held)| gpus_of(node, held)).unwrap_or_default();
            let own = node.zip(alloc.gres.as_ref()).map(|(node, own)| node.inventory.gpus_used(own));
            let gpus: Vec<u32> = own.map_or_else(|| held.clone(), |own| own.iter().collect());
            let masks = masks::of_job(&known).into_iter().map(|entries| pb::GpuMasks {
                entries: entries.iter().map(|(name, value)| format!("{name}={value}")).collect(),
            });
            let place = |gpu: &u32| held.iter().position(|one| one == gpu).map(|at| at as u32);
            let signed = |node: &Node| signature(&node.name, &node.inventory.host_name);
            pb::StepNode {
                name: node.map(|node| node.name.clone()).unwrap_or_default(),
                signature: node.map(|node| signed(node)).unwrap_or_default(),
                tasks: alloc.tasks,
                cpus: alloc.cpus.len() as u32,
                address: self.volatile.health_of(alloc.node).steps_at.map(|at| at.to_string()).unwrap_or_default(),
                visible_gpus: gpus.iter().filter_map(place).collect(),
                job_gpus: held.len() as u32,
                masks: masks.collect(),
                gpus,
            }
        };
        pb::StepMade {
            step,
            nodes: allocs.iter().map(node).collect(),
            kill_wait_s: view.settings().kill_wait_s,
            environment: launch::job_environment(&view, job, &self.about.cluster_dir),
            ssh_key: Vec::new(),
        }
    }
}
