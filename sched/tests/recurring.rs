//! Tests the start of recurring jobs.

use gpun_core::{
    Command,
    cron::{Recurrence, Schedule},
    job::Reason,
    partition::Partition,
    spec::JobSpec,
};

use crate::build::*;

#[test]
fn a_recurring_job_waits_once_its_partition_is_closed_to_its_user() {
    let mut cluster = Cluster::uniform(1, cpu_node(4));
    let cron = Some(Box::new(Recurrence { schedule: Schedule::default(), is_active: true }));
    let recurring = cluster.submit(JobSpec { cron, ..task_job(1, 60) });
    let single = cluster.submit(task_job(1, 60));

    let settings = Box::new(cluster.state.settings().clone());
    let partitions = vec![Partition { root_only: true, ..Partition::all_nodes("batch") }];
    cluster.apply_ok(Command::Configure { settings, partitions });
    assert_eq!(placed_jobs(&cluster.run_plan()), [single]);
    assert_eq!(cluster.verdict(recurring).reason, Reason::AccountNotAllowed);
}
