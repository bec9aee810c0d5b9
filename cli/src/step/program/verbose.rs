//! The lines of `srun -v`. Scripts read the job's id from them, so they have Slurm's form.

use gpun_compat::text::{count::uncondensed, hostlist};
use gpun_proto::pb::StepMade;

use crate::step::{NodeTasks, components::variable};

/// Returns a line about the job, and a line for each node of the step.
pub(super) fn describe_launch(job: u32, step: &StepMade, layout: &[NodeTasks]) -> String {
    let nodes = variable(step, "SLURM_JOB_NODELIST");
    let cpus = uncondensed(&variable(step, "SLURM_JOB_CPUS_PER_NODE"));
    let runs: Vec<String> = cpus.chunk_by(|a, b| a == b).map(|run| format!("{}(x{})", run[0], run.len())).collect();
    let mut lines = vec![format!("srun: jobid {job}: nodes({}):`{nodes}', cpu counts: {}", cpus.len(), runs.join(","))];
    for (node, ranks) in layout {
        let numbers: Vec<String> = ranks.iter().map(u32::to_string).collect();
        let list = hostlist::compress(numbers.iter().map(String::as_str));
        let count = ranks.len();
        lines.push(format!("srun: launching StepId={job}.{} on host {node}, {count} tasks: {list}", step.step));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_launch_is_described_as_by_slurm() {
        let environment = vec![b"SLURM_JOB_NODELIST=n[5-7]".to_vec(), b"SLURM_JOB_CPUS_PER_NODE=2,1(x2)".to_vec()];
        let step = StepMade { step: 3, environment, ..StepMade::default() };
        let layout = [("n5".to_owned(), vec![0, 1]), ("n6".to_owned(), vec![2])];
        assert_eq!(
            describe_launch(46, &step, &layout),
            "srun: jobid 46: nodes(3):`n[5-7]', cpu counts: 2(x1),1(x2)\n\
             srun: launching StepId=46.3 on host n5, 2 tasks: [0-1]\n\
             srun: launching StepId=46.3 on host n6, 1 tasks: 2"
        );
    }
}
