//! What users who come from Slurm do with steps and running jobs. The right values are those of Slurm 24.11.

use gpun_e2e::{Cluster, Ran, User};

const TOML: &str = "[cluster]\nkill_wait_s = 20\ndef_mem_per_cpu = 200\n";
const ALICE: User = User::Guest(61001);

fn cluster(nodes: &str) -> Cluster {
    Cluster::up(&["--nodes", nodes, "--cpus", "8", "--mem", "8000", "--gres", "gpu:4"], TOML)
}

fn submit(cluster: &Cluster, options: &str, script: &str) -> u32 {
    let options: Vec<&str> = options.split_whitespace().chain(["-o", "%j.out"]).collect();
    cluster.sbatch_script(ALICE, &options, format!("#!/bin/bash\n{script}").as_bytes())
}

/// What a job has printed, with `J` for its number.
fn output(cluster: &Cluster, job: u32) -> String {
    cluster.read(&format!("{job}.out")).replace(&format!("job {job}"), "job J")
}

fn ran(cluster: &Cluster, options: &str, script: &str) -> String {
    let job = submit(cluster, options, script);
    cluster.wait_over(job);
    output(cluster, job)
}

fn run(cluster: &Cluster, line: &str) -> Ran {
    let words: Vec<&str> = line.split_whitespace().collect();
    cluster.run(ALICE, words[0], &words[1..])
}

fn wait_for_lines(cluster: &Cluster, job: u32, line: &str, count: usize) {
    cluster.wait(line, || (output(cluster, job).lines().filter(|have| *have == line).count() >= count).then_some(()));
}

fn steps(cluster: &Cluster, job: u32) -> String {
    let rows = run(cluster, &format!("sacct -nP -j {job} -o JobID,State,ExitCode")).out;
    let rows =
        rows.lines().filter_map(|row| row.strip_prefix(&format!("{job}.")).filter(|row| !row.starts_with("batch")));
    rows.collect::<Vec<_>>().join(" ")
}

/// A task that says something when it is told to end: at once, or after work that a second SIGTERM would repeat.
fn saves(work: &str) -> String {
    format!(
        "bash -c \"trap 'echo told; {work} echo saved; exit' TERM; echo ready; while :; do sleep 1000 & wait; done\""
    )
}

#[test]
fn all_output_of_a_step_arrives_however_its_job_ends() {
    let cluster = cluster("2");
    let places = [("-N1", "", 1), ("-N2", "", 2), ("-N2", "-N1 -r1", 1)];
    for ((nodes, step, tasks), work) in places.into_iter().flat_map(|place| [(place, ""), (place, "sleep 1;")]) {
        let ends = ["scancel J", "scontrol requeuehold J", "scontrol update jobid=J TimeLimit=0:01", "the script ends"];
        let script = format!("srun {step} {} & until [ -e end.$SLURM_JOB_ID ]; do sleep .05; done", saves(work));
        let jobs = ends.map(|_| submit(&cluster, nodes, &script));
        for (job, end) in jobs.into_iter().zip(ends) {
            wait_for_lines(&cluster, job, "ready", tasks);
            match end {
                "the script ends" => cluster.touch(&format!("end.{job}")),
                line => assert_eq!(run(&cluster, &line.replace('J', &job.to_string())).code, 0, "{line}"),
            }
        }
        cluster.wait_clean();
        for (job, end) in jobs.into_iter().zip(ends) {
            let out = output(&cluster, job);
            let count = |line: &str| out.lines().filter(|have| *have == line).count();
            assert_eq!((count("told"), count("saved")), (tasks, tasks), "{end}, {nodes}, srun {step}, {work}\n{out}");
        }
    }
}

#[test]
fn srun_runs_the_steps_that_slurm_runs() {
    let cluster = cluster("3");
    let ignored = "srun: warning: can't honor --ntasks-per-node set to 1 which doesn't match the requested tasks 4 with the maximum \
        number of requested nodes 1. Ignoring --ntasks-per-node.\n";
    let meet = "sh -c 'touch $0; until [ -e one -a -e two ]; do sleep .02; done; echo $SLURM_CPUS_PER_TASK'";
    let rows = [
        ("-N2 --ntasks-per-node=2", "srun -N1 echo a", "a\na\n".to_owned()),
        ("-N2 -n4", "srun -N1 --ntasks-per-node=1 echo a", "a\n".to_owned()),
        ("-N1 -c4 --ntasks-per-node=1", "srun -n4 -c1 echo a", format!("{ignored}a\na\na\na\n")),
        ("-n2", "srun -o logs/%j/%t.out echo a; cat logs/$SLURM_JOB_ID/[01].out", "a\na\n".to_owned()),
        ("-N2 -n4", "srun -N1 -n1 --preserve-env printenv SLURM_NTASKS SLURM_NNODES", "4\n2\n".to_owned()),
        ("-N3", "srun -N2 -w n3 printenv SLURMD_NODENAME | sort", "n1\nn3\n".to_owned()),
        ("-N3", "srun -N1-5 -x n1 printenv SLURMD_NODENAME | sort", "n2\nn3\n".to_owned()),
        ("-n1", "srun --ntasks-per-core=1 --threads-per-core=1 --signal=USR1@9 --mincpus=1 -d singleton echo a", "a\n".to_owned()),
        ("-n2 -c2", &format!("srun -n1 {meet} one & srun -n1 {meet} two; wait"), "2\n2\n".to_owned()),
        ("-n1", "srun --no-container-entrypoint --no-container-mount-home echo a", "a\n".to_owned()),
        (
            "-n1",
            "srun --container-entrypoint true",
            "srun: error: --container-entrypoint is not supported: an image's entrypoint is never run; put it before your command\n".to_owned(),
        ),
        (
            "-n1",
            "srun sh -c 'timeout --preserve-status .5 srun true; echo $?'",
            "srun: Cancelled pending job step with signal 15\n\
             srun: error: Unable to create step for job J: Job/step already completing or completed\n1\n".to_owned(),
        ),
    ];
    for (options, script, right) in rows {
        assert_eq!(ran(&cluster, options, script), right, "{options}: {script}");
    }
    let line = "salloc -Q -N2 -n4 srun -N1 -n1 --preserve-env printenv SLURM_NTASKS SLURM_NNODES";
    assert_eq!(cluster.shell(ALICE, line).output().unwrap().stdout, b"4\n2\n");
    cluster.wait_clean();
}

#[test]
fn mpirun_starts_its_daemons_while_another_step_holds_all_cpus() {
    let cluster = cluster("2");
    let busy = "srun sh -c 'touch busy.$SLURM_JOB_ID; exec sleep 1000' 2>/dev/null & until [ -e busy.$SLURM_JOB_ID ]; do sleep .02; done";
    let print = "hostname | sort";
    for launcher in ["mpirun.openmpi --bind-to none", "mpirun.mpich", "srun --external-launcher -n4 -c9 --gres=gpu:4"] {
        let out = ran(&cluster, "-N2 --ntasks-per-node=1", &format!("{busy}; HOME=$PWD {launcher} {print}"));
        assert_eq!(out, "n1\nn2\n", "{launcher}");
    }
    cluster.wait_clean();
}

#[test]
fn a_step_holds_the_gpus_that_it_inherits() {
    let cluster = cluster("1");
    let hold = "sh -c 'echo $CUDA_VISIBLE_DEVICES; touch begun.$SLURM_JOB_ID; exec sleep 1000' 2>/dev/null";
    let busy = "srun: error: Unable to create step for job J: Requested nodes are busy\n";
    let rows = [
        ("--gres=gpu:2", "", "", format!("0,1\n{busy}")),
        ("--gpus=2", "", "", format!("0,1\n{busy}")),
        ("--gres=gpu:2", "--gres=gpu:1", "", format!("0\n{busy}")),
        ("--gres=gpu:2", "", "--overlap", "0,1\n[0,1]\n".to_owned()),
        ("--gres=gpu:2", "", "--gres=none", "0,1\n[]\n".to_owned()),
        ("--gpus-per-task=1", "", "", "0\n[1]\n".to_owned()),
    ];
    for (gpus, first, second, right) in rows {
        let script = format!(
            "srun -n1 --exact {first} {hold} & until [ -e begun.$SLURM_JOB_ID ] && [ -s $SLURM_JOB_ID.out ]; do sleep .02; done
            srun -n1 --exact --immediate=0 {second} sh -c 'echo [$CUDA_VISIBLE_DEVICES]'"
        );
        assert_eq!(ran(&cluster, &format!("-n4 {gpus}"), &script), right, "{gpus}, {first}, {second}");
    }
    let script = "for i in 1 2 3; do srun -Q -n1 --exact sh -c 'mkdir mine && sleep .2 && rmdir mine && echo alone' & done; wait";
    assert_eq!(ran(&cluster, "-n4 --gres=gpu:2 --mem-per-cpu=100", script), "alone\nalone\nalone\n");
    cluster.wait_clean();
}

#[test]
fn steps_end_in_slurms_states() {
    let cluster = cluster("2");
    let job = submit(&cluster, "", "srun sh -c 'kill -USR1 $$'; srun false; srun -t0:01 sleep 300");
    cluster.wait_over(job);
    assert_eq!(steps(&cluster, job), "0|CANCELLED|0:10 1|FAILED|1:0 2|TIMEOUT|0:15");
    for (step, end) in [("", "scancel J"), ("-N1 -r1", "scancel J"), ("", "scontrol update jobid=J TimeLimit=0:01")] {
        let job = submit(&cluster, "-N2", &format!("srun {step} sh -c 'echo ready; exec sleep 300'"));
        wait_for_lines(&cluster, job, "ready", if step.is_empty() { 2 } else { 1 });
        run(&cluster, &end.replace('J', &job.to_string()));
        cluster.wait_over(job);
        assert_eq!(steps(&cluster, job), "0|CANCELLED|0:15", "{step} {end}");
    }
    // The job that was made for such a step has failed.
    cluster.run(ALICE, "srun", &["-J", "own", "sh", "-c", "kill -USR1 $$"]);
    cluster.wait_clean();
    assert_eq!(run(&cluster, "sacct -nP --name=own -o State,ExitCode").out, "FAILED|0:10\nCANCELLED|0:10\n");

    let late = submit(&cluster, "--begin=now+1hour", "true");
    assert_eq!(run(&cluster, &format!("sacct -nP -S now-1days -j {late} -o State")).out, "PENDING\n");
    let rss = |more: &str| run(&cluster, &format!("sacct -nP -j {job}.2 -o MaxRSS {more}")).out;
    let kib: u64 = rss("").trim_end().strip_suffix('K').unwrap().parse().unwrap();
    assert_eq!(rss("--noconvert"), format!("{}\n", kib * 1024));
}

#[test]
fn commands_take_the_id_of_a_task_and_squeue_formats_its_steps() {
    let cluster = cluster("1");
    let array = submit(&cluster, "-a 1-2", "srun -t5 sleep 300");
    cluster.wait("both steps run", || (run(&cluster, "squeue -hs").out.lines().count() == 4).then_some(()));
    // One task has the array's own number. `#` stands for that one, and `@` for the other.
    let own = format!("{}\n", array + 1);
    let task = |job: u32| {
        run(&cluster, "squeue -h -o %A=%i")
            .out
            .lines()
            .find_map(|line| Some(line.strip_prefix(&format!("{job}="))?.to_owned()))
    };
    let (first, other) = (task(array).unwrap(), task(array + 1).unwrap());
    let out = |line: &str| {
        let ran = run(&cluster, &line.replace('@', &other).replace('#', &first));
        format!("{}{}", ran.out, ran.err).replace(&other, "@").replace(&first, "#")
    };
    for (line, right) in [
        (
            "squeue -s -j @ -o %i|%j|%N|%l",
            "STEPID|NAME|NODELIST|TIME_LIMIT\n@.0|sleep|n1|5:00\n@.batch|batch|n1|UNLIMITED\n",
        ),
        ("squeue -hs -S j,-i -O StepId:", "@.batch\n#.batch\n@.0\n#.0\n"),
        ("squeue -h --steps=#.batch -o %i", "#.batch\n"),
        ("squeue -hs -p none", ""),
        ("srun --jobid=@ --overlap printenv SLURM_JOB_ID", &own),
        (
            &format!("srun --jobid={array}_7 true"),
            &format!("srun: error: Unable to create step for job {array}: Invalid job id specified\n"),
        ),
        ("sattach --layout @.0", "Job step layout:\n\t1 tasks, 1 nodes (n1)\n\n\tNode 0 (n1), 1 task(s): 0 \n"),
        ("sbcast -j @ /etc/hosts /tmp/copy", ""),
        ("srun --jobid=@ --overlap ls /tmp", "copy\n"),
        ("srun --jobid=# --overlap ls /tmp", ""),
    ] {
        assert_eq!(out(line), right, "{line}");
    }
    assert!(out("gpun checkpoints @").starts_with(&format!("Job {} has no checkpoint", own.trim())));
    out("scancel @ #");
    cluster.wait_clean();
}

#[test]
fn requeue_takes_its_words_and_a_mistake_changes_nothing() {
    let cluster = cluster("1");
    let array = submit(&cluster, "-a 1-2", "[ $SLURM_ARRAY_TASK_ID = 1 ] || exec sleep 300");
    let states = || run(&cluster, &format!("squeue -h -t all -j {array} -S K -o %T")).out;
    cluster.wait("one task is over", || (states() == "COMPLETED\nRUNNING\n").then_some(()));
    for line in [
        "requeuehold @ junk",
        "requeuehold Complete @",
        "requeue @,junk",
        "requeuehold State=x @",
        "update jobid=@,x name=y",
    ] {
        let ran = run(&cluster, &format!("scontrol {}", line.replace('@', &array.to_string())));
        assert_eq!((ran.code, states().as_str()), (1, "COMPLETED\nRUNNING\n"), "{line}: {ran:?}");
    }
    let ran = cluster.run(User::Root, "scontrol", &["update", "nodename=n1,typo", "state=drain", "reason=x"]);
    assert_eq!((ran.code, run(&cluster, "sinfo -h -o %t").out.as_str()), (1, "mix\n"), "{ran:?}");
    assert_eq!(run(&cluster, &format!("scontrol requeuehold Incomplete {array}")).code, 0);
    cluster.wait("the other is held", || (states() == "COMPLETED\nPENDING\n").then_some(()));
    assert_eq!(run(&cluster, &format!("scontrol requeuehold State=SpecialExit {array}_1")).code, 0);
    assert_eq!(states(), "SPECIAL_EXIT\nPENDING\n");
    run(&cluster, &format!("scontrol release {array}_1"));
    cluster.wait("it has run again", || (states() == "COMPLETED\nPENDING\n").then_some(()));
}

#[test]
fn a_running_job_gives_up_nodes() {
    let cluster = cluster("3");
    let script = "srun -N1 -n1 -w n3 sh -c 'echo ready; exec sleep 300' 2>/dev/null; echo $?
        scontrol update jobid=$SLURM_JOB_ID NumNodes=1 >/dev/null; . ./slurm_job_${SLURM_JOB_ID}_resize.sh
        srun printenv SLURMD_NODENAME SLURM_JOB_NUM_NODES; until [ -e end ]; do sleep .02; done";
    let job = submit(&cluster, "-N3 --exclusive", script);
    wait_for_lines(&cluster, job, "ready", 1);
    let next = submit(&cluster, "-N2", "true");
    for (change, said) in [
        ("NumNodes=4", "Requested operation not supported on this system"),
        ("ReqNodeList=n2,n3", "Invalid node name specified"),
        ("NumTasks=1", "Job is no longer pending execution"),
        ("ReqNodeList=n1,n2", ""),
    ] {
        let err = run(&cluster, &format!("scontrol update jobid={job} {change}")).err;
        assert_eq!(err.split(" for job").next(), Some(said), "{change}");
    }
    assert_eq!(cluster.wait_over(next), "COMPLETED");
    assert_eq!(cluster.field(job, "%T %D %N").unwrap(), "RUNNING 1 n1");
    cluster.touch("end");
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(output(&cluster, job), "ready\n137\nn1\n1\n");
    assert_eq!(steps(&cluster, job), "0|CANCELLED|0:9 1|COMPLETED|0:0");
    cluster.wait_clean();
}
