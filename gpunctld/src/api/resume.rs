//! Completes a submission with `--resume` from the job whose saved training it continues.

use gpun_core::{JobId, Refusal, Shared, State, job::Job, mirror::Table};
use gpun_raft_store::MirrorRead;

use super::{
    Error, blocking,
    read::{estimate::JobRequest, records::last_recorded_job},
    service::Service,
};
use crate::filter::verdict::JobFiles;

impl Service {
    /// Fills in [`gpun_core::training::Resumption`], and gives the new job the variables of the earlier one.
    ///
    /// A training is told from others by its variables too, and those of a login differ from one day to the next.
    pub(super) async fn prepare_resumption(&self, job: &mut JobRequest, files: &mut JobFiles) -> Result<(), Error> {
        let Some(named) = job.spec.resume.as_ref().map(|resume| resume.job) else { return Ok(()) };
        let state = self.view();
        let store = self.store.clone();
        let uid = job.owner.uid;
        let found = blocking(move || {
            let mirror = store.mirror();
            let source = find_source(&state, &*mirror, uid, named)?;
            // The store no longer has the variables of a job that is only in the history.
            let variables = mirror.get(Table::Blob as u8, &source.environment.0)?;
            Ok::<_, Error>((source, variables))
        });
        let (source, variables) = found.await??;
        // The new job would bring the other's saves and variables to this desk.
        if job.spec.desk.as_ref().is_some_and(|origin| source.desk() != Some(&origin.account)) {
            return Err(Refusal::Resume { why: format!("resume job {named} where you have submitted it") }.into());
        }
        job.spec.take_over_training(&source)?;
        if let Some(variables) = variables {
            files.environment = with_request_variables(&variables, &files.environment);
        }
        Ok(())
    }
}

/// Returns the job that has the saves which `named` had, or else that job itself.
fn find_source(state: &State, mirror: &dyn MirrorRead, uid: u32, named: JobId) -> Result<Shared<Job>, Error> {
    let found = match state.job(named) {
        Some(job) => Some(job.clone()),
        None => last_recorded_job(mirror, named)?,
    };
    let Some(job) = found.filter(|job| state.owns(uid, job)) else {
        return Err(Refusal::Resume { why: format!("you have no job {named} to resume; `sacct` lists yours") }.into());
    };
    if job.is_over() {
        state.check_saves_are_unused(uid, job.training_origin())?;
    }
    Ok(state.holder_of_training(uid, &job).cloned().unwrap_or(job))
}

/// Returns the `earlier` variables, but the `new` ones of those with which sbatch describes a request.
fn with_request_variables(earlier: &[u8], new: &[u8]) -> Vec<u8> {
    let describes_request = |entry: &&[u8]| entry.starts_with(b"SLURM_");
    let kept = earlier.split_inclusive(|byte| *byte == 0).filter(|entry| !describes_request(entry));
    let replaced = new.split_inclusive(|byte| *byte == 0).filter(describes_request);
    kept.chain(replaced).flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_variables_of_the_request_are_new() {
        let joined =
            with_request_variables(b"LR=1\0SLURM_NTASKS=1\0TERM=xterm\0", b"TMUX=3\0SLURM_NTASKS=2\0TERM=screen\0");
        assert_eq!(joined, b"LR=1\0TERM=xterm\0SLURM_NTASKS=2\0");
    }
}
