//! Tests that jobs which share a GPU's memory are held to their part of it. NVIDIA's libraries are test doubles.

use std::path::Path;

use gpun_e2e::{
    Terminal, User,
    gpus::{World, gpu, uuid},
};

use crate::moves::gpu_moves::certify;

const ALICE: User = User::Guest(61001);
const LIMITED: &str = "limit_gpu_memory = true";
const FOUR_SHARDS: &str = "gres = 'shard:4'";

/// Returns a GPU that leaves 120 MiB to programs.
fn card(minor: u32) -> String {
    gpu("A100", 128, minor, 1) + "reserved_mib = 8\n"
}

/// Submits a job that prints its slice, and runs the CUDA program with these arguments.
fn submit(world: &World, options: &[&str], arguments: &str) -> u32 {
    let line = format!("echo slice $SLURM_SHARD_MEM_PER_GPU; {} {arguments}", world.path("program").display());
    world.cluster.sbatch(ALICE, &[options, &["--open-mode=append", "--wrap", &line]].concat())
}

#[track_caller]
fn wait_for_output(world: &World, job: u32, text: &str) {
    world.cluster.wait(text, || world.cluster.read(&format!("slurm-{job}.out")).contains(text).then_some(()));
}

fn state_of(world: &World, job: u32) -> String {
    world.gpun(&["squeue", "-h", "-o", "%T", "-j", &job.to_string()])
}

fn run_doctor(world: &World) -> String {
    world.gpun(&["doctor", "--gpu"])
}

#[test]
fn a_job_beyond_its_slice_ends_and_its_neighbour_runs_on_and_moves() {
    let world = World::up(&[("n1", FOUR_SHARDS, card(0)), ("n2", "gres = 'shard:8'", card(1))], LIMITED, "");
    certify(&world, &["n1", "n2"]);
    let neighbour = submit(&world, &["--gres=shard:1"], "20");
    wait_for_output(&world, neighbour, "slice 0000:01:00.0=30M\nstep 1 ");

    let greedy = submit(&world, &["--gres=shard:1", "--vram=40M", "-w", "n1"], "70 idle");
    assert_eq!(world.cluster.wait_over(greedy), "FAILED");
    let reason = "it used 70M of GPU memory, but its slice is 60M (ask for at least --vram=70M)";
    wait_for_output(&world, greedy, reason);
    world.until(&["why", &greedy.to_string()], reason);
    world.until(&["sacct", "-XP", "-o", "AllocTRES", "-j", &greedy.to_string()], "gres/shard=2");
    assert_eq!(state_of(&world, neighbour), "RUNNING\n");

    // One shard of n2 would be too small for it.
    world.gpun(&["drain", "--now", "--node", "n1"]);
    wait_for_output(&world, neighbour, &uuid(1));
    let step = format!("srun --jobid={neighbour} --overlap printenv SLURM_SHARD_MEM_PER_GPU TF_FORCE_GPU_ALLOW_GROWTH");
    assert_eq!(world.cluster.sh(ALICE, &step), "0000:01:00.0=30M\ntrue\n");
    let step = format!("srun --jobid={neighbour} --overlap sh -c 'cd $PYTHONPATH && ls gpunion/_slice.py'");
    assert_eq!(world.cluster.sh(ALICE, &step), "gpunion/_slice.py\n");
    assert_eq!(world.cluster.read(&format!("slurm-{neighbour}.out")).matches("step 1 ").count(), 1);
}

#[test]
fn without_the_setting_no_job_is_limited_and_the_doctor_says_what_would_hold() {
    let world = World::up(&[("n1", FOUR_SHARDS, format!("driver = 615.10\n{}", card(0)))], "", "");
    let is_v2 = Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
    let report = run_doctor(&world);
    assert!(report.contains(if is_v2 { "the driver refuses" } else { "does not use cgroup v2" }), "{report}");

    let job = submit(&world, &["--gres=shard:1"], "70 idle");
    wait_for_output(&world, job, "slice\nidle\n");
    world.until(&["top"], "70M/128M");
    assert_eq!(state_of(&world, job), "RUNNING\n");
}

#[test]
fn a_gpu_without_memory_of_its_own_takes_that_of_its_node() {
    let spark = gpu("GB10", 0, 0, 1).replace("memory_mib = 0\n", "");
    let world = World::up(&[("spark", "", spark)], LIMITED, "");
    world.until(&["devices", "--json"], "\"memory_mib\":4000");
    let mut refused = Terminal::start(&world.cluster.shell(ALICE, "sbatch --mem=2G --vram=2G --wrap true"), 10, 200);
    refused.until("within 4000M together");
    assert_eq!(refused.wait(), 1);

    let greedy = submit(&world, &["--mem=100M", "--vram=1000M"], "1101 idle");
    assert_eq!(world.cluster.wait_over(greedy), "FAILED");
    wait_for_output(&world, greedy, "--vram=1101M");

    // Each of the two kinds of memory would fit by itself.
    let line = format!("head -c 30M /dev/zero >/dev/shm/x; {} 1090 idle", world.path("program").display());
    let both = world.cluster.sbatch(ALICE, &["--mem=100M", "--vram=1000M", "--wrap", &line]);
    wait_for_output(&world, both, "it took more than its 1100M");

    let modest = submit(&world, &["--mem=1000M", "--vram=2000M"], "2000 idle");
    world.until(&["devices", "--json"], "\"memory_used_mib\":2000");
    let beside = world.cluster.sbatch(ALICE, &["--mem=1001M", "--wrap", "true"]);
    world.until(&["why", &beside.to_string()], "memory");
    assert_eq!([modest, beside].map(|job| state_of(&world, job)), ["RUNNING\n", "PENDING\n"]);
}
