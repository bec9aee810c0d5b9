//! CUDA programs survive a drain, or fall back and are told why. Containers and CRIU are real; NVIDIA's libraries are doubles.

use std::fs;

use gpun_e2e::{
    User, assert_safe_eq,
    gpus::{World, gpu, uuid},
};
use serde_json::{Value, json};

const ALICE: User = User::Guest(61001);

/// Nodes with two GPUs each: minor numbers 0 and 1 on n1, 2 and 3 on n2, and so on.
fn world(nodes: &[&str]) -> World {
    let machines = (0..)
        .step_by(2)
        .zip(nodes)
        .map(|(minor, name)| (*name, "", gpu("A100", 128, minor, 1) + &gpu("A100", 128, minor + 1, 2)));
    World::up(&machines.collect::<Vec<_>>(), "", "")
}

fn doctor(world: &World) -> Value {
    let ran = world.cluster.run(User::Root, "gpun", &["doctor", "--gpu", "--yes", "--settle", "0", "--json"]);
    serde_json::from_str(&ran.out).unwrap_or_else(|_| panic!("{ran:?}"))
}

/// As if `gpun doctor --gpu` had passed on each node, in a part of its time: it fails early, and its note is changed.
fn certified(nodes: &[&str]) -> World {
    let world = world(nodes);
    nodes.iter().for_each(|node| world.fault(node, "fail_in = lock"));
    assert_eq!(doctor(&world)["ok"], false);
    world.until(&["devices"], "`gpun doctor --gpu` has failed on its node");
    for node in nodes {
        world.fault(node, "# no fault");
        permit(&world, node, 1 << 30);
    }
    world.cluster.wait("all nodes save", || (!world.gpun(&["devices"]).contains("not saved")).then_some(()));
    world
}

fn permit(world: &World, node: &str, bytes_s: u64) {
    let file = world.cluster.dir().join(format!("nodes/{node}/gpu-proof.json"));
    let mut proofs: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    proofs[0]["outcome"] = json!({ "passed": { "bytes_s": bytes_s, "forks": true } });
    fs::write(file.with_extension("new"), proofs.to_string()).unwrap();
    fs::rename(file.with_extension("new"), file).unwrap();
}

/// A job of the CUDA program, which checks every word of its GPU memory at each step.
struct Job<'a> {
    world: &'a World,
    id: u32,
}

impl<'a> Job<'a> {
    /// `program` in the line stands for it.
    fn start(world: &'a World, options: &[&str], line: &str) -> Self {
        let line = line.replace("program", &world.path("program").display().to_string());
        let job = Self {
            world,
            id: world.cluster.sbatch(ALICE, &[options, &["--open-mode=append", "--wrap", &line]].concat()),
        };
        job.computes_on("GPU-");
        job
    }

    fn steps(&self) -> Vec<(usize, String)> {
        let out = self.world.cluster.read(&format!("slurm-{}.out", self.id));
        let steps = out
            .split_inclusive('\n')
            .filter_map(|line| line.strip_prefix("step ")?.strip_suffix('\n')?.split_once(' '));
        steps.map(|(number, gpus)| (number.parse().unwrap(), gpus.to_owned())).collect()
    }

    #[track_caller]
    fn computes_on(&self, gpus: &str) {
        let before = self.steps().len();
        let has_stepped = || self.steps().iter().skip(before + 1).any(|(_, have)| have.starts_with(gpus)).then_some(());
        if gpun_e2e::poll(gpun_e2e::DEADLINE, has_stepped).is_none() {
            let out = self.world.cluster.read(&format!("slurm-{}.out", self.id));
            panic!("no step on {gpus}: {}{:?}\n{}", self.why(), out.lines().last(), self.world.cluster.logs());
        }
    }

    #[track_caller]
    fn has_lost_no_step(&self) {
        let numbers: Vec<usize> = self.steps().into_iter().map(|(number, _)| number).collect();
        assert_safe_eq!(numbers, (1..=numbers.len()).collect::<Vec<_>>(), "{}", self.why());
    }

    fn why(&self) -> String {
        self.world.gpun(&["why", &self.id.to_string()])
    }

    #[track_caller]
    fn is_told(&self, words: &str) -> String {
        self.world.until(&["why", &self.id.to_string()], words)
    }

    /// Takes its node back, and lends it again once the job has left.
    fn drain(&self, grace: &str) {
        // A job can print before its node knows that it runs. A drain in that moment ends it without trying to save it.
        self.world
            .cluster
            .wait("its node reports the start", || (!self.why().contains("has not started")).then_some(()));
        let node = self.world.cluster.field(self.id, "%N").unwrap();
        self.world.gpun(&["drain", "--now", "--grace", grace, "--node", &node]);
        self.world.gpun(&["resume", "--node", &node]);
    }

    fn cancel(self) {
        self.world.gpun(&["scancel", &self.id.to_string()]);
        self.world.cluster.wait_clean();
    }
}

#[test]
fn nothing_is_saved_before_the_doctor_has_proved_use_save_and_move() {
    let world = world(&["n1"]);
    let job = Job::start(&world, &["--gpus=1"], "program 1");
    job.is_told("Programs on its GPU cannot be saved: `gpun doctor --gpu` has not passed");
    job.drain("10");
    assert!(job.is_told("starts again").contains("Last move"));
    job.cancel();
    assert!(!world.path("calls").exists(), "the driver was not asked");

    let unasked = world.cluster.run(User::Root, "gpun", &["doctor", "--gpu"]);
    assert!(unasked.code == 1 && unasked.err.contains("issue 53") && unasked.err.contains("--yes"), "{unasked:?}");
    let report = doctor(&world);
    let checks: Vec<&Value> = report["checks"].as_array().unwrap().iter().map(|one| &one["check"]).collect();
    assert!(report["ok"] == true && checks == ["use", "free", "save", "fork", "move"], "{report:#}");
    assert!(report["checks"][4]["found"].as_str().unwrap().ends_with("moved to 0000:02:00.0 and back"), "{report:#}");
    assert!(
        report["calls"].as_array().unwrap().iter().any(|call| call.as_str().unwrap().starts_with("Restore ")),
        "{report:#}"
    );
    world.until(&["devices"], "programs move within n1");
}

#[test]
fn a_program_moves_between_minor_numbers_with_every_word_of_its_memory() {
    let world = certified(&["n1", "n2"]);
    let cluster = &world.cluster;
    let gpus = |first| format!("{},{}", uuid(first), uuid(first + 1));
    // It has more on its GPUs than its memory limit allows, and a child that has inherited them.
    let job = Job::start(&world, &["--gpus=2", "--mem=40"], "program 24 fork");
    let limits = || {
        let groups =
            cluster.leftovers().cgroups.into_iter().filter(|group| group.ends_with(&format!("job_{}", job.id)));
        let files =
            groups.flat_map(|group| ["memory.max", "memory.limit_in_bytes"].map(|name| format!("{group}/{name}")));
        files.filter_map(|file| fs::read_to_string(file).ok()).collect::<String>()
    };
    world.gpun(&["checkpoint", "--wait", &job.id.to_string()]);
    job.computes_on(&gpus(0));
    assert_eq!(limits(), format!("{}\n", 40 << 20));
    job.drain("60");
    job.computes_on(&gpus(2));
    assert_eq!(limits(), format!("{}\n", 40 << 20));
    world.gpun(&["scontrol", "suspend", &job.id.to_string()]);
    cluster.wait_state(job.id, "SUSPENDED");
    job.drain("60");
    job.computes_on(&gpus(0));
    job.has_lost_no_step();
    job.cancel();

    let ([image, mounts], loader) = world.image();
    let job = Job::start(&world, &["--gpus=1", &image, &mounts], &format!(": > /dev/shm/x && {loader} program 1"));
    job.drain("60");
    job.computes_on(&uuid(2));
    job.has_lost_no_step();
    job.cancel();

    // A step, to another GPU of the same node.
    let job = Job::start(&world, &["--gpus=1", "-w", "n1"], "srun program 2");
    world.gpun(&["drain", "--now", "--gpu", "0", "--node", "n1"]);
    job.computes_on(&uuid(1));
    job.has_lost_no_step();
    job.cancel();
}

#[test]
fn a_checkpoint_waits_for_gpus_of_its_model_and_driver() {
    let world = certified(&["n1", "n2"]);
    world.edit("n2", |ini| ini.replace("0x20B210DE", "0x20B510DE"));
    world.cluster.kill("nodes/n2/gpund.pid");
    world.cluster.start();
    // What it has proved does not hold any more, so it repeats that by itself.
    world.until(&["devices"], "n2: no job gets GPU 0: `gpun doctor --gpu` is trying it");
    let job = Job::start(&world, &["--gpus=1"], "program 1");
    world.gpun(&["drain", "--now", "--node", "n1"]);
    job.is_told("Its checkpoint needs 1 x NVIDIA A100 with driver 595.45.04; none is offered");
    world.gpun(&["resume", "--node", "n1"]);
    job.computes_on(&uuid(0));
    job.has_lost_no_step();
}

#[test]
fn what_cannot_be_saved_starts_again_and_is_told_why() {
    let world = certified(&["n1"]);
    let foreign =
        "cp /run/gpunion-driver/lib64/libcuda.so.1 /tmp/libcuda.so.610.1; LD_PRELOAD=/tmp/libcuda.so.610.1 program 1";
    let rows = [
        ("program 1 >/tmp/a & until grep -qs step /tmp/a; do sleep 0.1; done; program 1", "# no fault", "NCCL"),
        ("GPU_DOUBLE_GRAPHICS=1 program 1", "# no fault", "for graphics"),
        (foreign, "# no fault", "a libcuda that is not the machine's"),
        ("GPU_DOUBLE_BUSY=1 program 1", "# no fault", "cuCheckpointProcessLock gave 600"),
        ("program 1", "hang_in = lock", "did not answer in time"),
        ("program 1", "hang_in = checkpoint", "did not answer in time"),
        ("program 1", "nvml_hangs = 1", "did not answer in time"),
        ("program 1 imported", "# no fault", "cuCheckpointProcessRestore gave 1"),
        ("program 1 managed", "# no fault", "cannot save managed memory"),
    ];
    for (line, fault, words) in rows {
        let job = Job::start(&world, &["--gpus=2"], line);
        world.fault("n1", fault);
        job.drain(if words.contains("600") || fault.contains("hang") { "8" } else { "60" });
        world.fault("n1", "# no fault");
        let why = job.is_told("starts again from its beginning");
        assert!(why.contains(words), "{line}: {why}");
        job.computes_on("GPU-");
        if line.ends_with("managed") {
            let calls = || fs::read_to_string(world.path("calls")).unwrap();
            let before = calls();
            job.drain("60");
            job.is_told("has ended it before");
            assert_eq!(calls(), before, "it is not tried again");
        }
        job.cancel();
    }
    // A checkpoint that would take too long is skipped, and the job runs on.
    permit(&world, "n1", 1 << 10);
    let job = Job::start(&world, &["--gpus=1"], "program 1");
    world.gpun(&["checkpoint", &job.id.to_string()]);
    job.is_told("take 1024 s to copy");
    job.computes_on(&uuid(0));
    job.has_lost_no_step();
}

#[test]
fn the_mover_may_be_killed_at_each_step() {
    let world = certified(&["n1"]);
    let job = Job::start(&world, &["--gpus=1"], "program 1 fork");
    for step in ["lock", "checkpoint", "init", "restore", "unlock"] {
        for when in ["die_in", "die_after"] {
            world.fault("n1", &format!("{when} = {step}"));
            job.drain("60");
            job.computes_on("GPU-");
            assert!(world.path("machines/n1/died").exists(), "{when} {step}");
            job.has_lost_no_step();
        }
    }
    // And while it puts a job back that stays.
    world.fault("n1", "die_after = restore");
    world.gpun(&["checkpoint", &job.id.to_string()]);
    world.cluster.wait("the mover dies", || world.path("machines/n1/died").exists().then_some(()));
    job.computes_on("GPU-");
    job.has_lost_no_step();
    job.cancel();
}

#[test]
fn a_checkpoint_from_before_the_gpus_were_found_is_restored() {
    let world = World::up(&[("n1", "gres = \"gpu:1\"", gpu("A100", 128, 0, 1))], "", "find_gpus = false");
    let job = Job::start(&world, &["--gpus=1"], "i=0; while sleep 0.1; do echo step $((i += 1)) GPU-none; done");
    world.gpun(&["drain", "--now", "--node", "n1"]);
    let file = world.cluster.dir().join("gpund.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("false", "true")).unwrap();
    world.cluster.kill("nodes/n1/gpund.pid");
    world.cluster.start();
    world.until(&["devices"], "A100");
    world.gpun(&["resume", "--node", "n1"]);
    job.computes_on("GPU-");
    job.drain("60");
    job.computes_on("GPU-");
    job.has_lost_no_step();
}
