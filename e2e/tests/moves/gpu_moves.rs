//! Tests that CUDA programs survive a drain, or else start again with a reason that their user can see. Containers and
//! CRIU are real, and NVIDIA's libraries are test doubles.

use std::{collections::BTreeSet, fs, os::unix::fs::symlink, thread};

use gpun_e2e::{
    Account, DEADLINE, User,
    gpus::{World, gpu, uuid},
    poll, processes,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

const ALICE: User = User::Guest(61001);

/// The line of a `machine.ini` that injects no fault.
const NO_FAULT: &str = "# no fault";
/// A grace period in seconds that is ample for saving a job.
const LONG_GRACE: &str = "60";
/// The grace period in seconds for a job whose saving waits until the time is up.
const SHORT_GRACE: &str = "8";

/// Starts a cluster whose nodes have two GPUs each, with the minor numbers 0 and 1 on the first node, 2 and 3 on the
/// second, and so on.
fn start_world(nodes: &[&str]) -> World {
    let mut machines = Vec::new();
    for (index, name) in nodes.iter().enumerate() {
        let minor = 2 * index as u32;
        machines.push((*name, "", gpu("A100", 128, minor, 1) + &gpu("A100", 128, minor + 1, 2)));
    }
    World::up(&machines, "", "")
}

/// Runs `gpun doctor --gpu`, and returns its report.
fn run_doctor(world: &World, options: &[&str]) -> Value {
    let ran = world.cluster.run(User::Root, "gpun", &[&["doctor", "--gpu", "--json"], options].concat());
    serde_json::from_str(&ran.out).unwrap_or_else(|_| panic!("{ran:?}"))
}

/// Starts a cluster like [`start_world`], in the state after `gpun doctor --gpu` has passed on every node.
fn start_certified_world(nodes: &[&str]) -> World {
    let world = start_world(nodes);
    certify(&world, nodes);
    world
}

/// Records that `gpun doctor --gpu` has passed on these nodes. To save time, the doctor is made to fail early, and its
/// recorded outcome is then changed.
pub(crate) fn certify(world: &World, nodes: &[&str]) {
    for node in nodes {
        world.fault(node, "fail_in = lock");
    }
    assert_eq!(run_doctor(world, &[])["ok"], false);
    world.until(&["devices"], "`gpun doctor --gpu` has failed on its node");
    for node in nodes {
        world.fault(node, NO_FAULT);
        record_passed_trial(world, node, 1 << 30);
    }
    world.cluster.wait("all nodes can save", || (!world.gpun(&["devices"]).contains("cannot be saved")).then_some(()));
}

/// Changes a node's record of the doctor's trial to a pass, with a copying speed of `bytes_s` bytes a second.
fn record_passed_trial(world: &World, node: &str, bytes_s: u64) {
    let file = world.cluster.dir().join(format!("nodes/{node}/gpu-proof.json"));
    let mut proofs: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    proofs[0]["outcome"] = json!({ "passed": { "bytes_s": bytes_s, "forks": true } });
    fs::write(file.with_extension("new"), proofs.to_string()).unwrap();
    fs::rename(file.with_extension("new"), file).unwrap();
}

/// Returns how often the driver's checkpoint function `name` has been called.
fn count_calls(world: &World, name: &str) -> usize {
    let calls = fs::read_to_string(world.path("calls")).unwrap_or_default();
    calls.lines().filter(|call| call.split(' ').nth(1) == Some(name)).count()
}

/// Returns how many processes the driver has restored, and not taken off their GPUs again.
fn count_left_on_gpus(world: &World) -> usize {
    let mut restored = BTreeSet::new();
    for call in fs::read_to_string(world.path("calls")).unwrap().lines() {
        match call.split(' ').collect::<Vec<_>>()[..] {
            [_, "restore", pid, "0"] => restored.insert(pid.to_owned()),
            [_, "checkpoint", pid, "0"] => restored.remove(pid),
            _ => continue,
        };
    }
    restored.len()
}

/// Restarts a node's daemon with a setting in `gpund.toml` turned on.
fn restart_with(world: &World, node: &str, setting: &str) {
    let file = world.cluster.dir().join("gpund.toml");
    let settings = fs::read_to_string(&file).unwrap();
    fs::write(&file, settings.replace(&format!("{setting} = false"), &format!("{setting} = true"))).unwrap();
    world.cluster.kill(&format!("nodes/{node}/gpund.pid"));
    world.cluster.start();
}

/// Makes others hold this much memory of the first GPU of `n1`.
fn set_used_mib(world: &World, mib: u32) {
    world.edit("n1", |ini| {
        let others: String = ini.split_inclusive('\n').filter(|line| !line.starts_with("used_mib")).collect();
        others.replacen("[gpu]\n", &format!("[gpu]\nused_mib = {mib}\n"), 1)
    });
}

/// A job whose program prints a line for each step. The CUDA program also checks every word of its GPU memory at each
/// step.
struct GpuJob<'a> {
    world: &'a World,
    id: u32,
}

/// A line `step NUMBER GPUS` in a job's output.
struct PrintedStep {
    number: usize,
    /// The UUIDs of the program's GPUs, separated by commas.
    gpus: String,
}

impl<'a> GpuJob<'a> {
    /// Submits a shell line, in which `program` is replaced by the CUDA program's path, and waits until it computes.
    fn start(world: &'a World, options: &[&str], line: &str) -> Self {
        let line = line.replace("program", &world.path("program").display().to_string());
        let id = world.cluster.sbatch(ALICE, &[options, &["--open-mode=append", "--wrap", &line]].concat());
        let job = Self { world, id };
        job.wait_for_step();
        job
    }

    fn output(&self) -> String {
        self.world.cluster.read(&format!("slurm-{}.out", self.id))
    }

    /// Returns the steps that the job has printed so far, without a last line that is still incomplete.
    fn steps(&self) -> Vec<PrintedStep> {
        let mut steps = Vec::new();
        for line in self.output().split_inclusive('\n') {
            let Some(line) = line.strip_suffix('\n') else { continue };
            let Some(fields) = line.strip_prefix("step ") else { continue };
            let Some((number, gpus)) = fields.split_once(' ') else { continue };
            steps.push(PrintedStep { number: number.parse().unwrap(), gpus: gpus.to_owned() });
        }
        steps
    }

    /// Waits until the job has computed a new step on any GPU.
    #[track_caller]
    fn wait_for_step(&self) {
        self.wait_for_step_on("GPU-");
    }

    /// Waits until the job has computed a new step, on GPUs whose list of UUIDs begins with `gpus`.
    #[track_caller]
    fn wait_for_step_on(&self, gpus: &str) {
        // The next line does not count, because its step may have been computed before this call.
        let old_steps = self.steps().len() + 1;
        let stepped = poll(DEADLINE, || {
            self.steps().iter().skip(old_steps).any(|step| step.gpus.starts_with(gpus)).then_some(())
        });
        if stepped.is_none() {
            let out = self.output();
            panic!("no step on {gpus}: {}{:?}\n{}", self.why(), out.lines().last(), self.world.cluster.logs());
        }
    }

    /// Checks that the job's steps are numbered from 1, without a gap or a repeat.
    #[track_caller]
    fn assert_no_step_lost(&self) {
        let numbers: Vec<usize> = self.steps().iter().map(|step| step.number).collect();
        assert_eq!(numbers, (1..=numbers.len()).collect::<Vec<_>>(), "{}", self.why());
    }

    /// Returns the contents of the files that hold the job's memory limit, under cgroup v1 or v2.
    fn memory_limits(&self) -> String {
        let mut limits = String::new();
        for group in self.world.cluster.leftovers().cgroups {
            if !group.ends_with(&format!("job_{}", self.id)) {
                continue;
            }
            for file in ["memory.max", "memory.limit_in_bytes"] {
                limits += &fs::read_to_string(format!("{group}/{file}")).unwrap_or_default();
            }
        }
        limits
    }

    /// Returns the pid of the job's first CUDA program.
    fn program_pid(&self) -> i32 {
        let program = self.world.path("program");
        let mut pids = processes(&[&program.display().to_string()]);
        pids.retain(|pid| fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|file| file == program));
        pids.into_iter().min().unwrap()
    }

    /// Returns the names of the program's Unix sockets.
    fn socket_names(&self) -> Vec<String> {
        let table = String::from_utf8_lossy(&fs::read("/proc/net/unix").unwrap()).into_owned();
        let mut names = Vec::new();
        for descriptor in fs::read_dir(format!("/proc/{}/fd", self.program_pid())).unwrap().flatten() {
            let target = fs::read_link(descriptor.path()).unwrap_or_default().display().to_string();
            for line in table.lines() {
                if let [.., inode, name] = line.split_whitespace().collect::<Vec<_>>()[..]
                    && target == format!("socket:[{inode}]")
                {
                    names.push(name.to_owned());
                }
            }
        }
        names
    }

    /// Starts a checkpoint on `n1`, and waits until the job is off its GPUs. It stays so until the next fault is set.
    fn begin_held_checkpoint(&self) {
        self.world.fault("n1", "wait_in = checkpoint");
        self.world.gpun(&["checkpoint", &self.id.to_string()]);
        self.world
            .cluster
            .wait("the driver has copied", || self.world.path("machines/n1/waiting").exists().then_some(()));
    }

    fn why(&self) -> String {
        self.world.gpun(&["why", &self.id.to_string()])
    }

    /// Waits until `gpun why` prints `words` for the job, and returns its output.
    #[track_caller]
    fn wait_for_why(&self, words: &str) -> String {
        self.world.until(&["why", &self.id.to_string()], words)
    }

    /// Drains the job's node, and resumes it once the job has left. Returns what the drain has printed.
    fn drain(&self, grace: &str) -> String {
        let cluster = &self.world.cluster;
        let node = cluster.field(self.id, "%N").unwrap();
        let printed = self.world.gpun(&["drain", "--now", "--grace", grace, "--node", &node]);
        self.world.gpun(&["resume", "--node", &node]);
        printed
    }

    fn cancel(self) {
        self.world.gpun(&["scancel", &self.id.to_string()]);
        self.world.cluster.wait_clean();
    }
}

#[test]
fn nothing_is_saved_before_the_doctor_has_proved_use_save_and_move() {
    let world = start_world(&["n1"]);

    // Before the doctor has run, a drain makes the job start again.
    let job = GpuJob::start(&world, &["--gpus=1"], "program 1");
    job.wait_for_why("Programs on its GPU cannot be saved: `gpun doctor --gpu` has not tested");
    job.drain("10");
    assert!(job.wait_for_why("starts again").contains("Last move"));
    job.cancel();
    assert!(!world.path("calls").exists(), "the driver's checkpoint functions must not be called");

    // The doctor warns of the risk of `--crash`, and does nothing without `--yes`.
    let unconfirmed = world.cluster.run(User::Root, "gpun", &["doctor", "--gpu", "--crash"]);
    assert_eq!(unconfirmed.code, 1, "{unconfirmed:?}");
    assert!(unconfirmed.err.contains("issue 53") && unconfirmed.err.contains("--yes"), "{unconfirmed:?}");

    // With `--yes`, all its checks pass. Only the last one kills a program that the driver has restored.
    let report = run_doctor(&world, &["--crash", "--yes", "--settle", "0"]);
    assert_eq!(count_left_on_gpus(&world), 1);
    let checks: Vec<&Value> = report["checks"].as_array().unwrap().iter().map(|entry| &entry["check"]).collect();
    assert!(
        report["ok"] == true && checks == ["use", "free", "save", "fork", "move", "monitor", "kill", "crash"],
        "{report:#}"
    );
    assert!(report["checks"][4]["found"].as_str().unwrap().ends_with("moved to 0000:02:00.0 and back"), "{report:#}");
    let calls = report["calls"].as_array().unwrap();
    assert!(calls.iter().any(|call| call.as_str().unwrap().starts_with("Restore ")), "{report:#}");
    world.until(&["devices"], "programs can move within n1");
}

#[test]
fn a_new_node_tests_its_gpu_before_the_first_job_and_kills_no_restored_program() {
    let world = World::up(&[("n1", "", gpu("A100", 128, 0, 1))], "", "");
    restart_with(&world, "n1", "test_gpus");
    let job = GpuJob::start(&world, &["--gpus=1"], "program 1");
    assert!(count_calls(&world, "restore") > 0 && count_left_on_gpus(&world) == 0);
    job.drain(LONG_GRACE);
    job.wait_for_why("continues");
    job.wait_for_step();
    job.assert_no_step_lost();
}

#[test]
fn a_program_moves_between_minor_numbers_with_every_word_of_its_memory() {
    let world = start_certified_world(&["n1", "n2"]);
    let cluster = &world.cluster;
    let gpus_of_n1 = format!("{},{}", uuid(0), uuid(1));
    let gpus_of_n2 = format!("{},{}", uuid(2), uuid(3));

    // The program has more memory on its GPUs than the job's limit allows, and a child that has inherited the GPUs.
    let job = GpuJob::start(&world, &["--gpus=2", "--mem=40"], "program 24 fork");

    // The job keeps its memory limit after a checkpoint, and after a move.
    world.gpun(&["checkpoint", "--wait", &job.id.to_string()]);
    job.wait_for_step_on(&gpus_of_n1);
    assert_eq!(job.memory_limits(), format!("{}\n", 40 << 20));
    job.drain(LONG_GRACE);
    job.wait_for_step_on(&gpus_of_n2);
    assert_eq!(job.memory_limits(), format!("{}\n", 40 << 20));

    // A suspended job moves too.
    world.gpun(&["scontrol", "suspend", &job.id.to_string()]);
    cluster.wait_state(job.id, "SUSPENDED");
    job.drain(LONG_GRACE);
    job.wait_for_step_on(&gpus_of_n1);
    job.assert_no_step_lost();

    // CUDA's socket has lost its old name, which another job may have or need.
    let names = job.socket_names();
    assert!(names.len() == 1 && names[0].starts_with("@cuda-uvmfd-moved-"), "{names:?}");

    // A restored program leaves its GPUs before SIGTERM kills it.
    let copies = count_calls(&world, "checkpoint");
    job.cancel();
    assert_eq!(count_calls(&world, "checkpoint"), copies + 1);

    // A program in an image moves. It leaves its GPU before SIGKILL too.
    let ([image, mounts], loader) = world.image();
    let job = GpuJob::start(&world, &["--gpus=1", &image, &mounts], &format!(": > /dev/shm/x && {loader} program 1"));
    job.drain(LONG_GRACE);
    job.wait_for_step_on(&uuid(2));
    job.assert_no_step_lost();
    let copies = count_calls(&world, "checkpoint");
    world.gpun(&["drain", "--node", "n1"]);
    world.gpun(&["drain", "--kill", "--node", "n2"]);
    cluster.wait("the job's program is parked", || (count_calls(&world, "checkpoint") == copies + 1).then_some(()));
    job.cancel();
    for node in ["n1", "n2"] {
        world.gpun(&["resume", "--node", node]);
    }

    // A program that srun has started moves to another GPU of the same node.
    let job = GpuJob::start(&world, &["--gpus=1", "-w", "n1"], "srun program 2");
    world.gpun(&["drain", "--now", "--gpu", "0", "--node", "n1"]);
    job.wait_for_step_on(&uuid(1));
    job.assert_no_step_lost();
    job.cancel();

    // A program is saved with the node's copy of the driver after the machine's libraries were upgraded.
    world.gpun(&["resume", "--node", "n1"]);
    world.gpun(&["drain", "--node", "n2"]);
    let job = GpuJob::start(&world, &["--gpus=2"], "program 1");
    world.gpun(&["resume", "--node", "n2"]);
    world.upgrade_driver("n1");
    job.drain(LONG_GRACE);
    job.wait_for_step_on(&gpus_of_n2);
    job.assert_no_step_lost();
    job.cancel();
}

/// A return home is ordered like a move for a woken session, and like a session's giving way.
#[test]
fn a_job_that_may_stay_is_not_saved_at_a_risk() {
    let world = start_certified_world(&["n1", "n2"]);
    for (line, reason) in [("program 1 managed", "seems to use managed memory"), ("program 1", "may share GPU memory")]
    {
        let script = format!("program 1 & until [ -e go$SLURM_JOB_ID ]; do sleep 0.1; done; {line} > o$SLURM_JOB_ID");
        let job = GpuJob::start(&world, &["--gpus=1", "--prefer-home"], &script);
        let home = world.gpun(&["squeue", "-ho%N", "-j", &job.id.to_string()]);
        world.gpun(&["drain", "--now", "--node", home.trim()]);
        world.cluster.touch(&format!("go{}", job.id));
        world.cluster.wait_more_lines(&format!("o{}", job.id), 1);
        let locks = count_calls(&world, "lock");

        world.gpun(&["resume", "--node", home.trim()]);
        job.wait_for_why(reason);
        job.wait_for_step();
        assert_eq!(count_calls(&world, "lock"), locks, "{line}");
        job.assert_no_step_lost();
        job.cancel();
    }
}

#[test]
fn a_checkpoint_that_could_harm_the_job_is_skipped() {
    let world = start_certified_world(&["n1"]);
    // Each row is the job's shell line, and a part of the reported reason.
    let rows = [
        ("program 1 paged", "it seems to use managed memory"),
        ("unshare -U sleep 999 & program 1", "has namespaces of its own"),
        ("program 1 monitor", "as a monitor does"),
        ("program 1 smi", "as a monitor does"),
    ];
    for (line, reason) in rows {
        let job = GpuJob::start(&world, &["--gpus=1"], line);
        let earlier_locks = count_calls(&world, "lock");
        world.gpun(&["checkpoint", &job.id.to_string()]);
        job.wait_for_why(reason);
        job.wait_for_step();
        assert_eq!(count_calls(&world, "lock"), earlier_locks, "{line}");
        if reason.contains("monitor") {
            // The monitor loses its device only when the job has to leave.
            assert!(!job.output().contains("has lost its device"));
            job.drain(LONG_GRACE);
            job.wait_for_step();
        }
        job.assert_no_step_lost();
        job.cancel();
    }

    // A process that has a restore thread but no GPU memory does not make one program on two GPUs look like NCCL.
    let job = GpuJob::start(&world, &["--gpus=2"], "program 1 bystander");
    world.gpun(&["checkpoint", "--wait", &job.id.to_string()]);
    job.wait_for_step();
    job.assert_no_step_lost();
}

#[test]
fn a_good_dump_outlasts_a_drain_and_a_full_gpu() {
    let world = start_certified_world(&["n1"]);
    let cluster = &world.cluster;
    world.gpun(&["drain", "--now", "--gpu", "1", "--node", "n1"]);
    let job = GpuJob::start(&world, &["--gpus=1"], "program 16");

    // A signal that arrives while the program is off its GPU waits for the program's own thread.
    job.begin_held_checkpoint();
    kill(Pid::from_raw(job.program_pid()), Signal::SIGUSR2).unwrap();

    // Others take the GPU's memory meanwhile. The job leaves with its dump, and the driver's one try is not spent.
    set_used_mib(&world, 120);
    world.fault("n1", NO_FAULT);
    job.wait_for_why("it could not return to its GPU: it needs 72 MiB of GPU memory, but only 8 MiB are free");
    // The restore meets the same shortage, and the job waits with its checkpoint.
    job.wait_for_why("n1 cannot start it for now: ");
    assert_eq!(count_calls(&world, "restore"), 0);
    set_used_mib(&world, 0);
    job.wait_for_step();
    job.assert_no_step_lost();
    assert!(job.output().contains("signal in the program's thread"), "{}", job.output());

    // A drain takes over a checkpoint that is under way, so the job is copied once in each direction.
    world.gpun(&["resume", "--node", "n1"]);
    let copies = count_calls(&world, "checkpoint");
    let restores = count_calls(&world, "restore");
    job.begin_held_checkpoint();
    thread::scope(|scope| {
        scope.spawn(|| world.gpun(&["drain", "--now", "--grace", LONG_GRACE, "--node", "n1"]));
        cluster.wait("the dumper is told of the drain", || {
            let mut jobs = fs::read_dir(cluster.dir().join("nodes/n1/jobs")).unwrap().flatten();
            jobs.any(|job| job.path().join("dump.leave").exists()).then_some(())
        });
        world.fault("n1", NO_FAULT);
    });
    world.gpun(&["resume", "--node", "n1"]);
    job.wait_for_step();
    job.assert_no_step_lost();
    assert_eq!(count_calls(&world, "checkpoint"), copies + 1);
    assert_eq!(count_calls(&world, "restore"), restores + 1);

    // A drain is withdrawn when the program has left its GPU. The job still leaves with its dump, and is restored.
    let pid = job.program_pid();
    let _ = fs::remove_file(world.path("machines/n1/waiting"));
    world.fault("n1", "wait_in = checkpoint");
    thread::scope(|scope| {
        scope.spawn(|| cluster.run(User::Root, "gpun", &["drain", "--now", "--grace", LONG_GRACE, "--node", "n1"]));
        cluster.wait("the driver has copied", || world.path("machines/n1/waiting").exists().then_some(()));
        world.gpun(&["resume", "--node", "n1"]);
        world.fault("n1", NO_FAULT);
    });
    job.wait_for_step();
    job.assert_no_step_lost();
    assert_ne!(job.program_pid(), pid);

    // The driver refuses the way back for another reason than memory. The job leaves with its dump.
    world.gpun(&["drain", "--node", "n1"]);
    world.fault("n1", "fail_in = restore");
    world.gpun(&["checkpoint", &job.id.to_string()]);
    let why = job.wait_for_why("it could not return to its GPU: cuCheckpointProcessRestore");
    // The owner's drain explains the wait, but not the move.
    assert!(!why.replace("The reason for n1: taken back", "").contains("taken back by the owner"), "{why}");
    world.fault("n1", NO_FAULT);
    world.gpun(&["resume", "--node", "n1"]);
    job.wait_for_step();
    job.assert_no_step_lost();

    // A job that has nearly filled its GPU fits there again.
    world.gpun(&["drain", "--now", "--gpu", "1", "--node", "n1"]);
    job.wait_for_step_on(&uuid(0));
    set_used_mib(&world, 100);
    let restores = count_calls(&world, "restore");
    world.gpun(&["checkpoint", "--wait", &job.id.to_string()]);
    job.wait_for_step_on(&uuid(0));
    job.assert_no_step_lost();
    assert_eq!(count_calls(&world, "restore"), restores + 1);
}

#[test]
fn a_job_whose_dump_fails_does_not_return_to_a_gpu_that_the_owner_was_given() {
    let world = start_certified_world(&["n1"]);
    // CRIU cannot save the descriptor of a message queue.
    let line = "python3 -c 'import ctypes, os; ctypes.CDLL(None).mq_open(b\"/queue\", os.O_CREAT, 0o600, None); \
        os.system(\"program 1\")'";
    let trapping = format!("trap 'exit 1' TERM; {line}");
    // Only a job that has asked for a last signal keeps its GPU to act on it.
    let rows = [(&["--gpus=1", "--signal=B:USR1"][..], line, false), (&["--gpus=1"][..], trapping.as_str(), true)];
    for (options, line, is_released) in rows {
        let job = GpuJob::start(&world, options, line);
        let restores = count_calls(&world, "restore");
        let printed = job.drain(LONG_GRACE);
        assert_eq!(printed.starts_with("GPU 0 of n1 is yours after "), is_released, "{printed}");
        assert_eq!(count_calls(&world, "restore") == restores, is_released);
        // A job with a last signal may have saved its own work, so it is not said to start from its beginning.
        let why = job.wait_for_why("Last move");
        assert!(why.contains("cannot be saved") && why.contains("starts again"), "{why}");
        job.wait_for_step();
        job.cancel();
    }
}

#[test]
fn a_session_gives_its_gpu_back_at_once_and_loses_only_what_is_in_the_way() {
    let world = start_certified_world(&["n1"]);
    let alice = Account::new(&world.cluster, "alice", 61001);
    let job = GpuJob { world: &world, id: alice.session("--gpus=1") };
    // The second program has a message queue open, which CRIU cannot save.
    let with_queue = "import ctypes, os, sys; queue = ctypes.CDLL(None).mq_open(b'/queue', os.O_CREAT, 0o600, None); \
        os.set_inheritable(queue, True); os.execv(sys.argv[1], sys.argv[1:])";
    let work = world.cluster.work();
    fs::write(work.join("alice/with_queue.py"), with_queue).unwrap();
    symlink("alice/out", work.join("slurm-1.out")).unwrap();
    let program = world.path("program");
    alice.sh(&format!(
        "ssh gpun-1 'setsid -f {program:?} 1 > out 2>&1; \
         setsid -f python3 with_queue.py {program:?} 1 > other 2>&1' < /dev/null"
    ));
    world.cluster.wait_more_lines("alice/other", 1);
    job.wait_for_step();

    let printed = job.drain(LONG_GRACE);
    assert!(printed.starts_with("GPU 0 of n1 is yours after "), "{printed}");
    job.wait_for_why("`program` could not be saved and was ended");
    job.wait_for_step();
    job.assert_no_step_lost();
    job.cancel();
}

#[test]
fn two_jobs_do_not_count_on_the_same_host_memory() {
    let world = start_certified_world(&["n1"]);
    // Neither the driver nor the disk is too slow for any size.
    record_passed_trial(&world, "n1", 1 << 40);
    fs::write(world.cluster.dir().join("nodes/n1/disk-speed.json"), (1_u64 << 40).to_string()).unwrap();
    let first = GpuJob::start(&world, &["--gpus=1"], "program 1");
    let second = GpuJob::start(&world, &["--gpus=1"], "program 1");
    second.wait_for_step_on(&uuid(1));

    // Each program seems to have so much GPU memory that the machine can hold that of one, but not that of both.
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap();
    let available = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:")).unwrap();
    let available_kib: u64 = available.trim_end_matches("kB").trim().parse().unwrap();
    let bytes = ((available_kib << 10) - (1 << 30)) / 8 * 5;
    for minor in [0, 1] {
        // The doctor's trial has left a folder, whose name a job may have too. A write would make that a live context.
        let contexts = fs::read_dir(world.path(&format!("gpus/{}", uuid(minor)))).unwrap().flatten();
        let newest = contexts.max_by_key(|context| context.metadata().unwrap().modified().unwrap()).unwrap();
        fs::File::create(newest.path().join("mem.9")).unwrap().set_len(bytes).unwrap();
    }

    // While the driver copies the first, the second waits for its turn in vain, and is not touched.
    let locks = count_calls(&world, "lock");
    first.begin_held_checkpoint();
    world.gpun(&["drain", "--now", "--grace", SHORT_GRACE, "--gpu", "1", "--node", "n1"]);
    second.wait_for_why("MiB of the machine's memory");
    assert_eq!(count_calls(&world, "lock"), locks + 1);
    world.fault("n1", NO_FAULT);
    world.gpun(&["scancel", &second.id.to_string()]);
    first.cancel();
}

#[test]
fn on_another_gpu_model_a_job_starts_again_at_once_if_it_may() {
    let world = start_certified_world(&["n1", "n2"]);

    // The node n2 gets a GPU model for which its trial does not count, so it repeats the doctor's trial by itself.
    world.edit("n2", |ini| ini.replace("0x20B210DE", "0x20B510DE"));
    restart_with(&world, "n2", "test_gpus");
    world.until(&["devices"], "n2: GPU 0 is out of service: `gpun doctor --gpu` is testing it");

    // A job that cannot start again waits until n1 is lent again.
    let job = GpuJob::start(&world, &["--gpus=1", "--no-requeue"], "program 1");
    world.gpun(&["drain", "--now", "--node", "n1"]);
    job.wait_for_why("Its checkpoint needs 1 x NVIDIA A100 with driver 595.45.04");
    job.wait_for_why("0 of 1 can restore its memory, because processors or GPUs differ; with --no-requeue it waits");
    world.gpun(&["resume", "--node", "n1"]);
    job.wait_for_step_on(&uuid(0));
    job.assert_no_step_lost();

    world.gpun(&["scontrol", "update", &format!("job={}", job.id), "Requeue=1"]);
    job.wait_for_why("0 of 1 can restore its memory, because processors or GPUs differ; it starts again unless");
    world.gpun(&["drain", "--now", "--node", "n1"]);
    job.wait_for_why("was expected soon enough. It starts again from its beginning");
    let history = world.gpun(&["sacct", "-D", "-X", "-n", "-o", "SystemComment%200"]);
    assert_eq!(["continues where", "starts again"].map(|words| history.matches(words).count()), [1, 1], "{history}");
}

#[test]
fn a_node_tests_its_gpus_before_the_next_job_and_again_after_a_drain() {
    let world = start_certified_world(&["n1"]);
    restart_with(&world, "n1", "test_gpus");
    let first = GpuJob::start(&world, &["--gpus=2"], "program 1");
    let next = world.cluster.sbatch(ALICE, &["--gpus=2", "--wrap", "touch started"]).to_string();
    fs::remove_file(world.cluster.dir().join("nodes/n1/gpu-proof.json")).unwrap();
    world.until(&["devices"], "has not tested its node yet");

    world.gpun(&["scancel", &first.id.to_string()]);
    for _ in 0..2 {
        world.gpun(&["resume", "--node", "n1"]);
        world.until(&["devices"], "has not finished on its node");
        world.until(&["devices", "--json"], "\"testing\"");
        world.gpun(&["drain", "--now", "--node", "n1"]);
        world.cluster.wait("the test has ended", || (!world.gpun(&["devices"]).contains("is testing")).then_some(()));
        assert!(!world.cluster.work().join("started").exists(), "{}", world.gpun(&["why", &next]));
    }
}

#[test]
fn what_cannot_be_saved_starts_again_and_is_told_why() {
    let world = start_certified_world(&["n1"]);
    let foreign_libcuda =
        "cp /run/gpunion-driver/lib64/libcuda.so.1 /tmp/libcuda.so.610.1; LD_PRELOAD=/tmp/libcuda.so.610.1 program 1";
    // Each row is the job's shell line, a fault of the driver, the drain's grace, and a part of the reported reason.
    let rows = [
        ("program 1 >/tmp/a & until grep -qs step /tmp/a; do sleep 0.1; done; program 1", NO_FAULT, LONG_GRACE, "NCCL"),
        ("GPU_DOUBLE_GRAPHICS=1 program 1", NO_FAULT, LONG_GRACE, "for graphics"),
        (foreign_libcuda, NO_FAULT, LONG_GRACE, "a libcuda other than the machine's"),
        ("GPU_DOUBLE_BUSY=1 program 1", NO_FAULT, SHORT_GRACE, "cuCheckpointProcessLock returned 600"),
        ("program 1", "hang_in = lock", SHORT_GRACE, "did not answer in time"),
        ("program 1", "hang_in = checkpoint", SHORT_GRACE, "did not answer in time"),
        ("program 1", "nvml_hangs = 1", SHORT_GRACE, "did not answer in time"),
        ("program 1 imported", NO_FAULT, LONG_GRACE, "cuCheckpointProcessRestore returned 1"),
        ("program 1 managed", NO_FAULT, LONG_GRACE, "cannot save managed memory"),
    ];
    for (line, fault, grace, reason) in rows {
        let job = GpuJob::start(&world, &["--gpus=2"], line);
        world.fault("n1", fault);
        job.drain(grace);
        world.fault("n1", NO_FAULT);
        let why = job.wait_for_why("starts again from its beginning");
        assert!(why.contains(reason), "{line}: {why}");
        job.wait_for_step();
        if line.ends_with("managed") {
            // Saving has ended this job once, so the next drain does not try it.
            let calls_before = fs::read_to_string(world.path("calls")).unwrap();
            job.drain(LONG_GRACE);
            job.wait_for_why("an earlier attempt to save its GPU program killed it");
            let calls_after = fs::read_to_string(world.path("calls")).unwrap();
            assert_eq!(calls_after, calls_before, "the driver must not be called again");
        }
        job.cancel();
    }

    // A checkpoint that would take too long is skipped, and the job keeps running.
    record_passed_trial(&world, "n1", 1 << 10);
    let job = GpuJob::start(&world, &["--gpus=1"], "program 1");
    world.gpun(&["checkpoint", &job.id.to_string()]);
    job.wait_for_why("take 1024 s to copy");
    job.wait_for_step_on(&uuid(0));
    job.assert_no_step_lost();
}

/// The mover is the process that calls the driver to take a job off its GPUs, and to put it back. It dies once during
/// each of those calls, and once after each.
#[test]
fn soak_only_the_mover_may_be_killed_at_each_step() {
    let world = start_certified_world(&["n1"]);
    let job = GpuJob::start(&world, &["--gpus=1"], "program 1 fork");
    for call in ["lock", "checkpoint", "init", "restore", "unlock"] {
        for when in ["die_in", "die_after"] {
            world.fault("n1", &format!("{when} = {call}"));
            job.drain(LONG_GRACE);
            job.wait_for_step();
            assert!(world.path("machines/n1/died").exists(), "the mover did not die: {when} {call}");
            job.assert_no_step_lost();
        }
    }

    // The mover also dies while it puts the job back on its GPU after a checkpoint without a move.
    world.fault("n1", "die_after = restore");
    world.gpun(&["checkpoint", &job.id.to_string()]);
    world.cluster.wait("the mover dies", || world.path("machines/n1/died").exists().then_some(()));
    job.wait_for_step();
    job.assert_no_step_lost();
    job.cancel();
}

#[test]
fn no_process_repeats_work_after_a_failed_return_to_the_gpu() {
    let world = start_certified_world(&["n1", "n2", "n3"]);
    let line = "(i=0; while sleep 0.01; do echo $((i += 1)); done > ticks) & program 1";
    let job = GpuJob::start(&world, &["--gpus=1"], line);
    world.fault("n2", "fail_in = restore");
    world.gpun(&["drain", "--now", "--grace", LONG_GRACE, "--node", "n1"]);
    job.wait_for_step_on(&uuid(4));
    assert_eq!(count_calls(&world, "restore"), 2, "n2 must have tried first");
    job.assert_no_step_lost();

    world.cluster.wait_more_lines("ticks", 3);
    job.cancel();
    let ticks: Vec<usize> = world.cluster.read("ticks").lines().map(|tick| tick.parse().unwrap()).collect();
    assert_eq!(ticks, (1..=ticks.len()).collect::<Vec<_>>());
}

#[test]
fn a_checkpoint_from_before_the_gpus_were_found_is_restored() {
    let world = World::up(&[("n1", "gres = \"gpu:1\"", gpu("A100", 128, 0, 1))], "", "find_gpus = false");
    let job = GpuJob::start(&world, &["--gpus=1"], "i=0; while sleep 0.1; do echo step $((i += 1)) GPU-none; done");
    world.gpun(&["drain", "--now", "--node", "n1"]);

    // While the job is saved, the node restarts with `find_gpus` turned on.
    restart_with(&world, "n1", "find_gpus");
    world.until(&["devices"], "A100");

    // The job is restored, and can be saved and restored again.
    world.gpun(&["resume", "--node", "n1"]);
    job.wait_for_step();
    job.drain(LONG_GRACE);
    job.wait_for_step();
    job.assert_no_step_lost();
}
