//! Warns that a job which starts a container by itself cannot be saved, before an owner takes its machine back.

use gpun_core::job::Job;

/// The programs that run others in namespaces of their own.
const CONTAINER_PROGRAMS: [&str; 6] = ["apptainer", "singularity", "podman", "enroot", "bwrap", "ch-run"];

/// How it is known that a job has a container of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerSign {
    /// The job's node sees one now.
    Running,
    /// The job's script calls this program.
    InScript(&'static str),
}

/// Returns false if a container would change nothing for the job, because it is not going to be saved anyway.
pub fn may_be_saved(job: &Job) -> bool {
    let spec = &job.spec;
    let is_turned_off = spec.checkpoint.is_some_and(|options| options.by_itself) || spec.why_never_saved().is_some();
    !job.state.is_final() && !is_turned_off && spec.nodes_min() <= 1 && job.het.is_none()
}

/// Returns the first container program that a script calls outside its comments.
pub fn find_in_script(script: &[u8]) -> Option<ContainerSign> {
    for line in String::from_utf8_lossy(script).lines() {
        let words = line.split(|character: char| character.is_whitespace() || ";&|(`\"'".contains(character));
        let mut previous = "";
        for word in words.filter(|word| !word.is_empty()).take_while(|word| !word.starts_with('#')) {
            let name = word.rsplit('/').next().unwrap_or(word);
            // `module load apptainer` starts nothing.
            if previous != "load"
                && let Some(program) = CONTAINER_PROGRAMS.into_iter().find(|program| *program == name)
            {
                return Some(ContainerSign::InScript(program));
            }
            previous = word;
        }
    }
    None
}

/// Returns the sentences for a job with such a container.
pub fn warning(job: &Job, sign: ContainerSign) -> String {
    let cause = match sign {
        ContainerSign::Running => "It runs a container of its own, which cannot be saved".to_owned(),
        ContainerSign::InScript(program) => format!("Its script calls {program}, whose containers cannot be saved"),
    };
    let outcome = if job.spec.session {
        "the session moves without it"
    } else {
        "the job restarts elsewhere, from its last checkpoint if it has one"
    };
    format!(
        "{cause}: if its machine is taken back while one runs, {outcome}. \
         A job that is submitted with --container-image, which also takes SIF and SquashFS files, can continue."
    )
}

#[cfg(test)]
mod tests {
    use gpun_core::{Shared, job::JobState, spec::JobSpec};

    use super::*;

    #[test]
    fn a_container_program_is_found_where_a_script_calls_it() {
        for (script, expected) in [
            ("apptainer exec a.sif true", Some("apptainer")),
            ("#!/bin/sh\nmodule load apptainer\nsrun /opt/bin/singularity run a.sif", Some("singularity")),
            ("cd x&&podman run a", Some("podman")),
            ("x=$(bwrap --unshare-all true)", Some("bwrap")),
            ("#SBATCH -J apptainer\ntrue # enroot", None),
            ("module load apptainer; python podman.py apptainer/a", None),
            ("", None),
        ] {
            assert_eq!(find_in_script(script.as_bytes()), expected.map(ContainerSign::InScript), "{script}");
        }
    }

    #[test]
    fn only_a_job_that_could_be_saved_is_warned() {
        let plain = gpun_core::testing::job();
        assert!(may_be_saved(&plain));
        assert!(!may_be_saved(&Job { state: JobState::Completed, ..plain.clone() }));
        let text = warning(&plain, ContainerSign::InScript("podman"));
        assert!(text.contains("calls podman") && text.contains("restarts") && text.contains("--container-image"));

        let session = Job { spec: Shared::new(JobSpec { session: true, ..JobSpec::default() }), ..plain };
        assert!(warning(&session, ContainerSign::Running).contains("the session moves without it"));
    }
}
