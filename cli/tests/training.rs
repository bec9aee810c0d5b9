//! Tests `--checkpoint=training` in the commands, against the mock controller.

use gpun_proto::core::{
    Attempt, Command, JobId,
    command::{JobEvent, JobReport},
    training::{PartTraining, TrainingSave},
};

use crate::common::{MockCluster, NOW};

fn report(cluster: &MockCluster, event: JobEvent) {
    let mut controller = cluster.controller();
    let node = controller.state.nodes().next().unwrap().id;
    let reports = vec![JobReport { job: JobId(17), attempt: Attempt(1), event }];
    controller.apply(Command::Report { node, reports });
}

#[test]
fn the_option_is_refused_where_a_job_cannot_start_again() {
    let cluster = MockCluster::start();
    cluster.write("job.sh", "#!/bin/sh\n#GPUN --checkpoint=training\ntrue\n");
    let rows = [
        ("sbatch --no-requeue job.sh", "cannot be used with --no-requeue"),
        ("srun --checkpoint=training true", "works only with sbatch"),
        ("srun --jobid=17 --checkpoint=signal,training true", "works only with sbatch"),
        ("salloc --checkpoint=training true", "works only with sbatch"),
        ("gpun session start --checkpoint=training", "a session does not start again"),
    ];
    for (line, reason) in rows {
        let result = cluster.run_line(line);
        assert!(result.status != 0 && result.err.contains(reason), "{line}: {result:?}");
    }
    assert!(cluster.controller().requests.is_empty());
    assert_eq!(cluster.run_line("sbatch --checkpoint=every=30m job.sh").status, 0);
    let options = cluster.job(17).spec.checkpoint.unwrap();
    assert!(options.training && options.every_s == 1800, "{options:?}");
}

#[test]
fn only_a_job_with_the_option_is_warned_of_its_python_path() {
    let cluster = MockCluster::start();
    cluster.write("job.sh", "#!/bin/sh\nexport PYTHONPATH=src\npython train.py\n");
    for (options, is_warned) in [("--checkpoint=training", true), ("--checkpoint=training -Q", false), ("-n1", false)] {
        let result = cluster.run_line(&format!("sbatch {options} job.sh"));
        assert_eq!((result.status, result.err.contains("overwrites PYTHONPATH")), (0, is_warned), "{result:?}");
    }
}

#[test]
fn a_save_is_shown_only_after_the_node_has_reported_it() {
    let cluster = MockCluster::start();
    assert_eq!(cluster.run_line("sbatch --checkpoint=training --wrap=true").status, 0);
    cluster.controller().place(17, None);
    report(&cluster, JobEvent::Launched { at: NOW });
    // Each row has a command, and a part of its output before and after the report.
    let rows = [
        ("gpun why 17", "No training has reported", "last saved at step 1200"),
        ("gpun why --json 17", "\"saved_step\":null", "\"saved_step\":1200"),
        ("gpun checkpoints 17", "has no checkpoint.", "last saved at step 1200"),
        ("scontrol show job 17", "Checkpoint=training TrainingSavedStep=None", "TrainingSavedStep=1200"),
    ];
    for (line, before, after) in rows {
        let out = cluster.run_line(line).out;
        assert!(out.contains(before) && !out.contains(after), "{line}: {out}");
    }
    let saved = Some(TrainingSave { step: 1200, fits: 1, ..TrainingSave::default() });
    let part = PartTraining { live_fits: 1, saved, resumed_step: Some(0), ..PartTraining::default() };
    report(&cluster, JobEvent::Training(Box::new(part)));
    for (line, before, after) in rows {
        let out = cluster.run_line(line).out;
        assert!(out.contains(after) && !out.contains(before), "{line}: {out}");
    }
}
