//! The administrator's programs before and after each job on this machine: `prolog` and `epilog` of gpund.toml. They run as root,
//! outside of the container. One that fails drains the node.

use std::path::Path;

use crate::launch::spec::LaunchSpec;
use crate::sys::text::RawText;

/// How long one may run, in seconds.
const LIMIT_S: u32 = 300;

/// What runs a program with a limit of time and an environment of its own.
pub const RUNNER: &str = "/usr/bin/env";

/// Arguments of [`RUNNER`]. The program finds the job's own Slurm variables.
pub fn arguments(program: &Path, context: &str, spec: &LaunchSpec) -> Vec<String> {
    let user = &spec.identity;
    let mut all = vec![
        "-i".to_owned(),
        "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_owned(),
        format!("SLURM_SCRIPT_CONTEXT={context}"),
        format!("SLURM_JOB_ID={}", spec.job_id),
        format!("SLURM_JOBID={}", spec.job_id),
        format!("SLURM_JOB_UID={}", spec.user().0),
        format!("SLURM_JOB_GID={}", spec.user().1),
        format!("SLURM_JOB_USER={}", user.user_name),
        format!("SLURMD_NODENAME={}", spec.node_name),
    ];
    let is_told = |variable: &&String| {
        let name = variable.split('=').next().unwrap_or_default();
        let is_known = all.iter().any(|have| have.strip_prefix(name).is_some_and(|rest| rest.starts_with('=')));
        // Whoever submitted the job chose all others.
        !is_known && (name.starts_with("SLURM_JOB_") || name == "SLURM_CLUSTER_NAME" || name == "CUDA_VISIBLE_DEVICES")
    };
    let of_job: Vec<String> = spec.env.iter().map(RawText::lossy).collect();
    let told: Vec<String> = of_job.iter().filter(is_told).cloned().collect();
    all.extend(told);
    all.extend(["/usr/bin/timeout", "-k", "5"].map(str::to_owned));
    all.extend([LIMIT_S.to_string(), program.to_string_lossy().into_owned()]);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_knows_the_job_and_nothing_that_its_user_chose() {
        let mut spec = crate::container::tests::spec();
        spec.env = ["LD_PRELOAD=/x", "SLURM_JOB_GPUS=0,1", "SLURM_JOB_USER=root", "PATH=/x", "SLURM_X=1"]
            .map(RawText::from)
            .into();
        let all = arguments(Path::new("/etc/prolog"), "prolog_slurmd", &spec);
        for entry in
            ["SLURM_JOB_USER=alice", "SLURM_JOB_GPUS=0,1", "SLURM_JOB_ID=7", "SLURM_SCRIPT_CONTEXT=prolog_slurmd"]
        {
            assert!(all.iter().any(|have| have == entry), "{entry} in {all:?}");
        }
        for name in ["LD_PRELOAD", "SLURM_JOB_USER=root", "PATH=/x", "SLURM_X"] {
            assert!(!all.iter().any(|have| have.starts_with(name)), "{name} in {all:?}");
        }
        assert_eq!(all[all.len() - 5..], ["/usr/bin/timeout", "-k", "5", "300", "/etc/prolog"]);
    }
}
