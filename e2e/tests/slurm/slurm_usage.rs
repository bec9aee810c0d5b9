//! Tests how users who come from Slurm work with steps and running jobs. The expected values are those of Slurm 24.11.

use gpun_e2e::{Cluster, Ran, User};

const TOML: &str = "[cluster]\nkill_wait_s = 20\ndef_mem_per_cpu = 200\n";
const ALICE: User = User::Guest(61001);

fn start_cluster(nodes: &str) -> Cluster {
    Cluster::up(&["--nodes", nodes, "--cpus", "8", "--mem", "8000", "--gres", "gpu:4"], TOML)
}

/// Submits a bash script as Alice, with its output in `JOB.out`.
fn submit(cluster: &Cluster, options: &str, script: &str) -> u32 {
    let options: Vec<&str> = options.split_whitespace().chain(["-o", "%j.out"]).collect();
    cluster.sbatch_script(ALICE, &options, format!("#!/bin/bash\n{script}").as_bytes())
}

/// Returns a job's output, with `job J` in place of `job` and its id.
fn output(cluster: &Cluster, job: u32) -> String {
    cluster.read(&format!("{job}.out")).replace(&format!("job {job}"), "job J")
}

/// Submits a script, waits for its end, and returns its output.
fn run_job(cluster: &Cluster, options: &str, script: &str) -> String {
    let job = submit(cluster, options, script);
    cluster.wait_over(job);
    output(cluster, job)
}

/// Runs one of our commands as Alice. `line` is split into arguments at whitespace.
fn run_line(cluster: &Cluster, line: &str) -> Ran {
    let words: Vec<&str> = line.split_whitespace().collect();
    cluster.run(ALICE, words[0], &words[1..])
}

fn count_lines(text: &str, wanted: &str) -> usize {
    text.lines().filter(|line| *line == wanted).count()
}

/// Waits until a job has printed `line` at least `count` times.
fn wait_for_lines(cluster: &Cluster, job: u32, line: &str, count: usize) {
    cluster.wait(line, || (count_lines(&output(cluster, job), line) >= count).then_some(()));
}

/// Returns `STEP|STATE|EXIT_CODE` for each step of a job except the batch step, separated by spaces.
fn step_results(cluster: &Cluster, job: u32) -> String {
    let table = run_line(cluster, &format!("sacct -nP -j {job} -o JobID,State,ExitCode")).out;
    let prefix = format!("{job}.");
    let steps = table.lines().filter_map(|row| row.strip_prefix(&prefix));
    steps.filter(|step| !step.starts_with("batch")).collect::<Vec<_>>().join(" ")
}

/// Returns a command that prints `ready` and waits. On SIGTERM it prints `told`, runs `work`, prints `saved` and exits.
/// A second SIGTERM during `work` would repeat these lines.
fn task_that_saves(work: &str) -> String {
    format!(
        "bash -c \"trap 'echo told; {work} echo saved; exit' TERM; echo ready; while :; do sleep 1000 & wait; done\""
    )
}

#[test]
fn all_output_of_a_step_arrives_however_its_job_ends() {
    let cluster = start_cluster("2");
    // Each row has the options of sbatch, the options of srun, and the number of tasks that they start.
    let layouts = [("-N1", "", 1), ("-N2", "", 2), ("-N2", "-N1 -r1", 1)];
    for (nodes, step, tasks) in layouts {
        for work in ["", "sleep 1;"] {
            check_output_after_each_end(&cluster, nodes, step, tasks, work);
        }
    }
}

/// Runs one job for each way in which a job can end, and checks that every task reports SIGTERM exactly once.
fn check_output_after_each_end(cluster: &Cluster, nodes: &str, step: &str, tasks: usize, work: &str) {
    let ends = ["scancel J", "scontrol requeuehold J", "scontrol update jobid=J TimeLimit=0:01", "the script ends"];
    let script = format!("srun {step} {} & until [ -e end.$SLURM_JOB_ID ]; do sleep .05; done", task_that_saves(work));
    let jobs = ends.map(|_| submit(cluster, nodes, &script));

    for (job, end) in jobs.into_iter().zip(ends) {
        wait_for_lines(cluster, job, "ready", tasks);
        match end {
            "the script ends" => cluster.touch(&format!("end.{job}")),
            line => assert_eq!(run_line(cluster, &line.replace('J', &job.to_string())).code, 0, "{line}"),
        }
    }
    cluster.wait_clean();

    for (job, end) in jobs.into_iter().zip(ends) {
        let out = output(cluster, job);
        let counts = (count_lines(&out, "told"), count_lines(&out, "saved"));
        assert_eq!(counts, (tasks, tasks), "{end}, {nodes}, srun {step}, {work}\n{out}");
    }
}

#[test]
fn srun_runs_the_steps_that_slurm_runs() {
    let cluster = start_cluster("3");
    let ignored = "srun: warning: can't honor --ntasks-per-node set to 1 which doesn't match the requested tasks 4 with the maximum \
        number of requested nodes 1. Ignoring --ntasks-per-node.\n";
    // Two steps with this command end only if they run at the same time.
    let meet = "sh -c 'touch $0; until [ -e one -a -e two ]; do sleep .02; done; echo $SLURM_CPUS_PER_TASK'";
    // Each row has the options of sbatch, the script, and its output.
    let rows = [
        ("-N2 --ntasks-per-node=2", "srun -N1 echo a", "a\na\n".to_owned()),
        ("-N2", "srun -l -N1 echo a : -N1 printenv SLURMD_NODENAME | sort", "0: a\n1: n2\n".to_owned()),
        ("-N2", "srun -l -n1 echo a : -n1 echo b | sort", "0: a\n1: b\n".to_owned()),
        ("-N2", "srun -n1 -o a.out echo a : -n1 -l -o b.out echo b; grep . [ab].out", "a.out:a\nb.out:1: b\n".to_owned()),
        ("-N2", "srun -n1 -o same seq 2 : -n1 -o ./same echo 3; sort same", "1\n2\n3\n".to_owned()),
        ("-N2", "srun -n1 -e a.err : -n1 -e b.err sh -c 'echo e >&2'; grep . [ab].err", "a.err:e\nb.err:e\n".to_owned()),
        ("-N3", "echo b >in1; echo c >in2; echo a | srun -ln1 : -n2 -N2 -i in%t cat | sort", "0: a\n1: b\n2: c\n".to_owned()),
        ("-N2", "srun -n1 -D /usr --export=ALL,X=x true : -n1 sh -c 'echo $X $PWD'", "x /usr\n".to_owned()),
        ("-N2", "srun -n1 sleep inf : -n1 -K false 2>/dev/null; echo $?", "143\n".to_owned()),
        ("-N2", "srun -n1 sleep inf : -n1 -W1 true 2>/dev/null; echo $?", "137\n".to_owned()),
        ("-N2", "srun -n1 --epilog='echo e' true : -n1 --prolog='echo p' true", "p\ne\n".to_owned()),
        ("-N2", "srun -n1 --bcast=/tmp/ echo a : -n1 --bcast=/tmp/ seq 1 | sort", "1\na\n".to_owned()),
        ("-N2", "srun -n1 true : -n1 --mpi=pmi2 true 2>&1 | grep -c 'only supported in the first'", "1\n".to_owned()),
        ("-n1", r"srun --help | grep -c '\[pyxis\]'", "1\n".to_owned()),
        ("-n1", "case $(dirname $0) in *slurmd*) echo spooled; esac", "spooled\n".to_owned()),
        ("-n1", "case $0 in *slurmd*) echo spooled; esac", "spooled\n".to_owned()),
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
    for (options, script, expected) in rows {
        assert_eq!(run_job(&cluster, options, script), expected, "{options}: {script}");
    }

    let line = "salloc -Q -N2 -n4 srun -N1 -n1 --preserve-env printenv SLURM_NTASKS SLURM_NNODES";
    assert_eq!(cluster.shell(ALICE, line).output().unwrap().stdout, b"4\n2\n");
    cluster.wait_clean();
}

#[test]
fn mpirun_starts_its_daemons_while_another_step_holds_all_cpus() {
    let cluster = start_cluster("2");
    let hold_all_cpus = "srun sh -c 'touch busy.$SLURM_JOB_ID; exec sleep 1000' 2>/dev/null & until [ -e busy.$SLURM_JOB_ID ]; do sleep .02; done";
    let print_hosts = "hostname | sort";
    for launcher in ["mpirun.openmpi --bind-to none", "mpirun.mpich", "srun --external-launcher -n4 -c9 --gres=gpu:4"] {
        let out = run_job(
            &cluster,
            "-N2 --ntasks-per-node=1",
            &format!("{hold_all_cpus}; HOME=$PWD {launcher} {print_hosts}"),
        );
        assert_eq!(out, "n1\nn2\n", "{launcher}");
    }
    cluster.wait_clean();
}

#[test]
fn a_step_holds_the_gpus_that_it_inherits() {
    let cluster = start_cluster("1");
    let hold = "sh -c 'echo $CUDA_VISIBLE_DEVICES; touch begun.$SLURM_JOB_ID; exec sleep 1000' 2>/dev/null";
    let busy = "srun: error: Unable to create step for job J: Requested nodes are busy\n";
    // Each row has the options of sbatch, of a step that keeps running, and of a second step; then the output of both.
    let rows = [
        ("--gres=gpu:2", "", "", format!("0,1\n{busy}")),
        ("--gpus=2", "", "", format!("0,1\n{busy}")),
        ("--gres=gpu:2", "--gres=gpu:1", "", format!("0\n{busy}")),
        ("--gres=gpu:2", "", "--overlap", "0,1\n[0,1]\n".to_owned()),
        ("--gres=gpu:2", "", "--gres=none", "0,1\n[]\n".to_owned()),
        ("--gpus-per-task=1", "", "", "0\n[1]\n".to_owned()),
    ];
    for (gpus, first, second, expected) in rows {
        let script = format!(
            "srun -n1 --exact {first} {hold} & until [ -e begun.$SLURM_JOB_ID ] && [ -s $SLURM_JOB_ID.out ]; do sleep .02; done
            srun -n1 --exact --immediate=0 {second} sh -c 'echo [$CUDA_VISIBLE_DEVICES]'"
        );
        assert_eq!(run_job(&cluster, &format!("-n4 {gpus}"), &script), expected, "{gpus}, {first}, {second}");
    }

    // Steps that each inherit all of the job's GPUs run one after the other.
    let script = "for i in 1 2 3; do srun -Q -n1 --exact sh -c 'mkdir mine && sleep .2 && rmdir mine && echo alone' & done; wait";
    assert_eq!(run_job(&cluster, "-n4 --gres=gpu:2 --mem-per-cpu=100", script), "alone\nalone\nalone\n");
    cluster.wait_clean();
}

#[test]
fn steps_end_in_slurms_states() {
    let cluster = start_cluster("2");

    // Steps end by a signal, by an exit code and by their own time limit.
    let job = submit(&cluster, "", "srun sh -c 'kill -USR1 $$'; srun false; srun -t0:01 sleep 300");
    cluster.wait_over(job);
    assert_eq!(step_results(&cluster, job), "0|CANCELLED|0:10 1|FAILED|1:0 2|TIMEOUT|0:15");

    // A step is cancelled when its job is cancelled or runs out of time.
    for (step, end) in [("", "scancel J"), ("-N1 -r1", "scancel J"), ("", "scontrol update jobid=J TimeLimit=0:01")] {
        let job = submit(&cluster, "-N2", &format!("srun {step} sh -c 'echo ready; exec sleep 300'"));
        wait_for_lines(&cluster, job, "ready", if step.is_empty() { 2 } else { 1 });
        run_line(&cluster, &end.replace('J', &job.to_string()));
        cluster.wait_over(job);
        assert_eq!(step_results(&cluster, job), "0|CANCELLED|0:15", "{step} {end}");
    }

    // When a signal ends a step, the job that srun has created for it counts as failed.
    cluster.run(ALICE, "srun", &["-J", "own", "sh", "-c", "kill -USR1 $$"]);
    cluster.wait_clean();
    assert_eq!(run_line(&cluster, "sacct -nP --name=own -o State,ExitCode").out, "FAILED|0:10\nCANCELLED|0:10\n");

    // A job that may not begin yet is listed too.
    let late = submit(&cluster, "--begin=now+1hour", "true");
    assert_eq!(run_line(&cluster, &format!("sacct -nP -S now-1days -j {late} -o State")).out, "PENDING\n");

    // MaxRSS is in KiB, or in bytes with `--noconvert`.
    let max_rss = run_line(&cluster, &format!("sacct -nP -j {job}.2 -o MaxRSS")).out;
    let kib: u64 = max_rss.trim_end().strip_suffix('K').unwrap().parse().unwrap();
    let unconverted = run_line(&cluster, &format!("sacct -nP -j {job}.2 -o MaxRSS --noconvert")).out;
    assert_eq!(unconverted, format!("{}\n", kib * 1024));

    // seff finds the same records.
    let report = run_line(&cluster, &format!("seff {job}")).out;
    assert!(report.starts_with(&format!("Job ID: {job}\n")) && report.contains("Memory Efficiency: "), "{report}");
    assert!(!report.contains("Memory Utilized: 0.00 MB"), "{report}");
    assert!(run_line(&cluster, &format!("seff {late}")).out.contains("State: PENDING\n"));
    assert_eq!(cluster.run(ALICE, "seff", &["999999"]).err, "Job not found.\n");
}

/// Returns the id in the form `ARRAY_TASK` of the array task that has this job id.
fn task_id(cluster: &Cluster, job: u32) -> String {
    let queue = run_line(cluster, "squeue -h -o %A=%i").out;
    let prefix = format!("{job}=");
    queue.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap().to_owned()
}

/// The ids of two array tasks, in the form `ARRAY_TASK`.
struct TaskIds {
    /// The task whose job id is the array's own. It is written as `#` in commands and their output.
    first: String,
    /// The other task, which is written as `@`.
    other: String,
}

impl TaskIds {
    /// Runs a command, and returns its standard output followed by its standard error.
    fn run(&self, cluster: &Cluster, line: &str) -> String {
        let ran = run_line(cluster, &line.replace('@', &self.other).replace('#', &self.first));
        format!("{}{}", ran.out, ran.err).replace(&self.other, "@").replace(&self.first, "#")
    }
}

#[test]
fn commands_take_the_id_of_a_task_and_squeue_formats_its_steps() {
    let cluster = start_cluster("1");
    let array = submit(&cluster, "-a 1-2", "srun -t5 sleep 300");
    cluster.wait("both steps run", || (run_line(&cluster, "squeue -hs").out.lines().count() == 4).then_some(()));
    let tasks = TaskIds { first: task_id(&cluster, array), other: task_id(&cluster, array + 1) };
    let other_job_id = format!("{}\n", array + 1);

    for (line, expected) in [
        (
            "squeue -s -j @ -o %i|%j|%N|%l",
            "STEPID|NAME|NODELIST|TIME_LIMIT\n@.0|sleep|n1|5:00\n@.batch|batch|n1|UNLIMITED\n",
        ),
        ("squeue -hs -S j,-i -O StepId:", "@.batch\n#.batch\n@.0\n#.0\n"),
        ("squeue -h --steps=#.batch -o %i", "#.batch\n"),
        ("squeue -hs -p none", ""),
        ("srun --jobid=@ --overlap printenv SLURM_JOB_ID", &other_job_id),
        (
            &format!("srun --jobid={array}_7 true"),
            &format!("srun: error: Unable to create step for job {array}: Invalid job id specified\n"),
        ),
        ("sattach --layout @.0", "Job step layout:\n\t1 tasks, 1 nodes (n1)\n\n\tNode 0 (n1), 1 task(s): 0 \n"),
        ("sbcast -j @ /etc/hosts /tmp/copy", ""),
        ("srun --jobid=@ --overlap ls /tmp", "copy\n"),
        ("srun --jobid=# --overlap ls /tmp", ""),
    ] {
        assert_eq!(tasks.run(&cluster, line), expected, "{line}");
    }
    assert!(
        tasks
            .run(&cluster, "gpun checkpoints @")
            .starts_with(&format!("Job {} has no checkpoint", other_job_id.trim()))
    );
    tasks.run(&cluster, "scancel @ #");
    cluster.wait_clean();
}

/// Returns the states of an array's tasks, one on each line, in the order of the tasks.
fn task_states(cluster: &Cluster, array: u32) -> String {
    run_line(cluster, &format!("squeue -h -t all -j {array} -S K -o %T")).out
}

#[test]
fn requeue_takes_its_words_and_a_mistake_changes_nothing() {
    let cluster = start_cluster("1");
    let array = submit(&cluster, "-a 1-2", "[ $SLURM_ARRAY_TASK_ID = 1 ] || exec sleep 300");
    cluster.wait("the first task has ended", || (task_states(&cluster, array) == "COMPLETED\nRUNNING\n").then_some(()));

    // A command with one invalid word is refused as a whole. `@` is replaced by the id of the array.
    for line in [
        "requeuehold @ junk",
        "requeuehold Complete @",
        "requeue @,junk",
        "requeuehold State=x @",
        "update jobid=@,x name=y",
    ] {
        let ran = run_line(&cluster, &format!("scontrol {}", line.replace('@', &array.to_string())));
        assert_eq!((ran.code, task_states(&cluster, array).as_str()), (1, "COMPLETED\nRUNNING\n"), "{line}: {ran:?}");
    }
    let ran = cluster.run(User::Root, "scontrol", &["update", "nodename=n1,typo", "state=drain", "reason=x"]);
    assert_eq!((ran.code, run_line(&cluster, "sinfo -h -o %t").out.as_str()), (1, "mix\n"), "{ran:?}");

    // `Incomplete` leaves out the task that has ended.
    assert_eq!(run_line(&cluster, &format!("scontrol requeuehold Incomplete {array}")).code, 0);
    cluster.wait("the second task is held", || (task_states(&cluster, array) == "COMPLETED\nPENDING\n").then_some(()));

    // A task that has ended is requeued as SPECIAL_EXIT, and runs again after a release.
    assert_eq!(run_line(&cluster, &format!("scontrol requeuehold State=SpecialExit {array}_1")).code, 0);
    assert_eq!(task_states(&cluster, array), "SPECIAL_EXIT\nPENDING\n");
    run_line(&cluster, &format!("scontrol release {array}_1"));
    cluster.wait("the first task has run again", || {
        (task_states(&cluster, array) == "COMPLETED\nPENDING\n").then_some(())
    });
}

#[test]
fn a_running_job_gives_up_nodes() {
    let cluster = start_cluster("3");
    // The first step runs on n3 until the job loses that node. Then the script shrinks the job to one node.
    let script = "srun -N1 -n1 -w n3 sh -c 'echo ready; exec sleep 300' 2>/dev/null; echo $?
        scontrol update jobid=$SLURM_JOB_ID NumNodes=1 >/dev/null; . ./slurm_job_${SLURM_JOB_ID}_resize.sh
        srun printenv SLURMD_NODENAME SLURM_JOB_NUM_NODES; until [ -e end ]; do sleep .02; done";
    let job = submit(&cluster, "-N3 --exclusive", script);
    wait_for_lines(&cluster, job, "ready", 1);
    let next = submit(&cluster, "-N2", "true");

    // Only the last change is accepted. It takes n3 from the job.
    for (change, message) in [
        ("NumNodes=4", "Requested operation not supported on this system"),
        ("ReqNodeList=n2,n3", "Invalid node name specified"),
        ("NumTasks=1", "Job is no longer pending execution"),
        ("ReqNodeList=n1,n2", ""),
    ] {
        let err = run_line(&cluster, &format!("scontrol update jobid={job} {change}")).err;
        assert_eq!(err.split(" for job").next(), Some(message), "{change}");
    }

    // The waiting job runs on the two nodes that have become free.
    assert_eq!(cluster.wait_over(next), "COMPLETED");
    assert_eq!(cluster.field(job, "%T %D %N").unwrap(), "RUNNING 1 n1");
    cluster.touch("end");
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(output(&cluster, job), "ready\n137\nn1\n1\n");
    assert_eq!(step_results(&cluster, job), "0|CANCELLED|0:9 1|COMPLETED|0:0");
    cluster.wait_clean();
}
