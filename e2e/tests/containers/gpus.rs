//! Tests how GPUs are discovered, allocated, isolated and monitored. The daemons load test doubles of NVIDIA's
//! libraries in the same way as they load the real ones.

use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::fs::PermissionsExt,
    process::Command,
};

use gpun_e2e::{
    Cluster, Terminal, User,
    gpus::{World, gpu, source, uuid},
    processes,
};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use serde_json::{Value, json};

const ALICE: User = User::Guest(61001);

/// The topology of a Ryzen's graphics unit, with 512 MiB.
const RYZEN: &str = "nodes/1/properties simd_count 4 drm_render_minor 128 gfx_target_version 100306 location_id 4608\n\
                     nodes/1/mem_banks/0/properties heap_type 1 size_in_bytes 536870912\n";

/// Returns the hardware of a real machine, as it is recorded in `e2e/gpu/machines`.
fn recorded_machine(name: &str) -> String {
    fs::read_to_string(source("machines").join(name)).unwrap()
}

/// Returns a node's GPUs as `gpun devices --json` lists them.
fn devices(world: &World, node: &str) -> Vec<Value> {
    let listing: Value = serde_json::from_str(&world.gpun(&["devices", "--json", node])).unwrap();
    listing["gpus"].as_array().unwrap().clone()
}

/// Runs a shell script as a job, checks that it completes, and returns its output.
fn run_script(world: &World, options: &[&str], script: &str) -> String {
    let job = world.cluster.sbatch_script(ALICE, options, format!("#!/bin/sh\n{script}\n").as_bytes());
    let state = world.cluster.wait_over(job);
    let out = world.cluster.read(&format!("slurm-{job}.out"));
    assert_eq!(state, "COMPLETED", "{options:?}: {out}\n{}", world.gpun(&["why", &job.to_string()]));
    out
}

/// A job that holds GPUs or shards, and sleeps.
struct SleepingJob {
    id: u32,
    /// The job's node, the indices of its GPUs and the number of its shards, if any, separated by spaces.
    allocation: String,
}

/// Submits a job with one option, and waits until it has printed its allocation.
fn start_sleeping_job(world: &World, option: &str) -> SleepingJob {
    let line = "echo $SLURMD_NODENAME $SLURM_JOB_GPUS $SLURM_SHARDS_ON_NODE; sleep 600";
    let id = world.cluster.sbatch(ALICE, &[option, "--wrap", line]);
    let printed = world.cluster.wait(&format!("the job with {option} runs"), || {
        let out = world.cluster.read(&format!("slurm-{id}.out"));
        out.ends_with('\n').then_some(out)
    });
    SleepingJob { id, allocation: printed.trim().to_owned() }
}

/// Returns the name of the node that has the hardware in this file, which is the file's name without its extension.
fn node_of(file: &str) -> &str {
    file.split('.').next().unwrap()
}

/// Returns a node's generic resources as `sinfo` prints them.
fn gres_of(world: &World, node: &str) -> String {
    world.gpun(&["sinfo", "-h", "-n", node, "-o", "%G"]).trim().to_owned()
}

/// Checks that the node reports the same GPUs as NVIDIA's Python bindings read from its driver.
fn assert_same_as_nvidias_reader(world: &World, node: &str) {
    let mut reader = Command::new("/opt/gpunion-clients/bin/python3");
    reader.arg(source("read_nvml.py")).env("LD_LIBRARY_PATH", world.path(&format!("machines/{node}/usr/lib")));
    let theirs: Value = serde_json::from_slice(&reader.output().unwrap().stdout).unwrap();
    let mut ours = Vec::new();
    for device in devices(world, node) {
        let minor: u32 = device["file"].as_str().unwrap().trim_start_matches("/dev/nvidia").parse().unwrap();
        ours.push(json!({
            "uuid": device["uuid"],
            "name": device["name"],
            "pci": device["pci"],
            "minor": minor,
            "memory_mib": device["memory_mib"],
        }));
    }
    assert_eq!(Value::Array(ours), theirs, "{node}");
}

/// Counts the different values that a node's GPUs have for `key`.
fn count_distinct(world: &World, node: &str, key: &str) -> usize {
    let values: BTreeSet<String> = devices(world, node).iter().map(|device| device[key].to_string()).collect();
    values.len()
}

#[test]
fn each_recorded_machine_is_found_as_nvidias_own_reader_sees_it() {
    // Each row is a recorded machine, and the generic resources that its node must offer.
    let rows = [
        ("rtx-3060.ini", "gpu:rtx_3060:1"),
        ("rtx-4000-desktop.ini", "gpu:rtx_4000_ada:1"),
        ("quadro-p400.ini", "gpu:quadro_p400:1"),
        ("a100-mig.ini", "gpu:1g.20gb:4"),
        ("gb300-x4.ini", "gpu:gb300:4"),
        ("l40s.ini", "gpu:l40s:1"),
        ("kfd-mi210.txt", "gpu:gfx90a:8"),
        ("kfd-mi308-partitions.txt", "gpu:gfx942:32"),
    ];
    let mut machines: Vec<_> = rows.iter().map(|(file, _)| (node_of(file), "", recorded_machine(file))).collect();
    machines.extend([
        // The driver's library does not match the loaded kernel module.
        ("updated", "", format!("nvml_init = 18\n{}", gpu("T4", 15_360, 0, 1))),
        // The first of two GPUs is lost.
        ("limping", "", gpu("T4", 15_360, 0, 1) + "lost = 1\n" + &gpu("T4", 15_360, 1, 2)),
        // `gpun import` writes such a node if its gres.conf says AutoDetect=nvml.
        ("imported", "gres = \"gpu:gb300:2\"", recorded_machine("gb300-x4.ini")),
        // A processor's graphics unit is offered only if it is named.
        ("ryzen", "", RYZEN.to_owned()),
        ("named", "gres = \"gpu:gfx1036:1\"", RYZEN.to_owned()),
    ]);
    let world = World::up(&machines, "", "");

    for (file, expected) in rows {
        assert_eq!(gres_of(&world, node_of(file)), expected);
        if file.ends_with(".ini") {
            assert_same_as_nvidias_reader(&world, node_of(file));
        }
    }
    assert_eq!(count_distinct(&world, "kfd-mi210", "link"), 2);
    assert_eq!(count_distinct(&world, "kfd-mi308-partitions", "uuid"), 32);
    for (node, expected) in [("updated", "(null)"), ("limping", "gpu:t4:1"), ("imported", "gpu:gb300:2")] {
        assert_eq!(gres_of(&world, node), expected, "{node}");
    }
    assert_eq!(gres_of(&world, "ryzen"), "(null)");
    assert_eq!(devices(&world, "named")[0]["memory_mib"], 512);

    // The desktop's node reports its CUDA version, and the 3534 MiB that its programs hold, rounded up.
    world.until(&["devices", "--json", "rtx-4000-desktop"], "\"held_by_others_mib\":3584");
    assert_eq!(devices(&world, "rtx-4000-desktop")[0]["cuda"], "13.2");

    // Only the RTX 3060 has this compute capability, and its driver supports CUDA 12.8.
    let features = world.gpun(&["sinfo", "-h", "-n", "rtx-3060", "-o", "%f"]);
    assert_eq!(features.trim(), "gpu_nvidia,sm_86,cuda12.8");
    let constraint = "--constraint=gpu_nvidia&sm_86&sm_80+&cuda12.4+";
    assert_eq!(run_script(&world, &["--gpus=1", constraint], "echo $SLURMD_NODENAME"), "rtx-3060\n");

    // `gpun devices` explains the faults and limits of these machines.
    let shown = world.gpun(&["devices"]);
    for words in [
        "updated: the NVIDIA driver was updated",
        "limping: GPU 0 of",
        "is older than 580",
        "MIG instances do not support",
        "AMD GPUs do not support",
    ] {
        assert!(shown.contains(words), "{words}\n{shown}");
    }

    // A job gets the variables and device files of its MIG instance, or of its AMD GPUs.
    let list_devices = "echo $CUDA_VISIBLE_DEVICES/$ROCR_VISIBLE_DEVICES; cd /dev; find dri kfd nvidia* -type c 2>/dev/null | sort | xargs stat -c '%n %Hr:%Lr'";
    assert_eq!(
        run_script(&world, &["--gres=gpu:1g.20gb"], list_devices),
        "MIG-00000000-0000-0000-0000-000000000001/\nnvidia-caps/nvidia-cap165 508:165\nnvidia-caps/nvidia-cap166 508:166\n\
         nvidia-uvm 509:0\nnvidia-uvm-tools 509:1\nnvidia1 195:1\nnvidiactl 195:255\n"
    );
    let amd = run_script(&world, &["--gres=gpu:gfx90a:2"], list_devices);
    assert!(amd.starts_with("/0,1\ndri/renderD") && amd.ends_with("kfd 506:0\n") && amd.lines().count() == 4, "{amd}");
}

/// Runs a job that tries to open `copy5`, `copy7` and `copy4`, and returns the error for each.
fn errors_on_opening_copies(world: &World, options: &[&str]) -> Vec<String> {
    let script = "for at in copy5 copy7 copy4 /dev/nvidia5; do (true < $at) 2>&1 | sed 's/.*: //'; done";
    run_script(world, options, script).lines().take(3).map(str::to_owned).collect()
}

#[test]
fn a_job_has_its_own_gpus_and_the_driver_in_any_image() {
    // The GPUs are in a different order by the driver's index, by minor number and by PCI address.
    let hardware = gpu("A100", 128, 7, 0xb1) + &gpu("A100", 128, 4, 0xc1) + &gpu("A100", 128, 5, 0xa1);
    let world = World::up(&[("n1", "", hardware)], "", "");
    let cluster = &world.cluster;

    // A job may find another file for a device, so the kernel must refuse the GPUs that the job does not have.
    for minor in [4, 5, 7] {
        let file = cluster.work().join(format!("copy{minor}"));
        mknod(&file, SFlag::S_IFCHR, Mode::empty(), makedev(195, minor)).unwrap();
        fs::set_permissions(file, fs::Permissions::from_mode(0o666)).unwrap();
    }
    let holder = start_sleeping_job(&world, "--gpus=1");
    assert_eq!(holder.allocation, "n1 0");
    let refused = "Operation not permitted";
    // No driver serves these device numbers, so even a permitted open fails.
    let allowed = "No such device or address";
    assert_eq!(errors_on_opening_copies(&world, &["--gpus=1"]), [refused, allowed, refused]);
    assert_eq!(errors_on_opening_copies(&world, &[]), [refused; 3]);

    // Even without CUDA_VISIBLE_DEVICES, a program sees only its job's GPUs.
    let program = world.path("program").display().to_string();
    let step_on_both = format!("step 1 {},{}\n", uuid(7), uuid(4));
    let unmasked = format!(
        "env | grep -E 'VISIBLE|ORDINAL|ZE_|JOB_GPUS' | sort; unset CUDA_VISIBLE_DEVICES; {program} 1 | head -1"
    );
    assert_eq!(
        run_script(&world, &["--gpus=2"], &unmasked),
        format!("CUDA_VISIBLE_DEVICES=0,1\nSLURM_JOB_GPUS=1,2\n{step_on_both}")
    );

    // Each task sees only its own GPU.
    let tasks = format!(
        "srun -n2 --gpus-per-task=1 sh -c 'echo $SLURM_PROCID $ROCR_VISIBLE_DEVICES $({program} 1 | head -1)' | sort"
    );
    assert_eq!(
        run_script(&world, &["--gpus=2", "-n2"], &tasks),
        format!("0 step 1 {}\n1 step 1 {}\n", uuid(7), uuid(4))
    );

    // So that `srun` works from a login shell, a step finds the driver without the script's environment.
    let step = format!("env -u LD_LIBRARY_PATH srun sh -c '{program} 1 | head -1'");
    assert_eq!(run_script(&world, &["--gpus=2"], &step), step_on_both);

    // A program in an image finds the driver.
    let ([image, mounts], loader) = world.image();
    let inside = format!("echo $LD_LIBRARY_PATH; {loader} {program} 1 | (read -r line; echo $line)");
    assert_eq!(
        run_script(&world, &["--gpus=2", &image, &mounts], &inside),
        format!("/usr/local/nvidia/lib64\n{step_on_both}")
    );
    world.gpun(&["scancel", &holder.id.to_string()]);
    cluster.wait_clean();
}

/// Returns the section of a GPU on the PCI bus `minor`, with an NVLink to the GPU on the bus `peer`.
fn linked_gpu(minor: u32, peer: u32) -> String {
    gpu("A100", 81_920, minor, minor) + &format!("nvlink = 00000000:{peer:02X}:00.0\n")
}

#[test]
fn jobs_get_the_smallest_gpu_that_will_do_linked_ones_or_shards() {
    let machines = [
        ("big", "", linked_gpu(1, 3) + &linked_gpu(2, 4) + &linked_gpu(3, 1) + &linked_gpu(4, 2)),
        ("mixed", "", gpu("L40S", 46_068, 5, 1) + &gpu("T4", 15_360, 6, 2) + &gpu("GeForce RTX 4090", 24_564, 7, 3)),
        ("parted", "gres = \"shard:8\"", gpu("P4", 7_680, 8, 1) + &gpu("P4", 7_680, 9, 2)),
    ];
    let world = World::up(&machines, "", "");

    // Each job keeps its allocation, so the next one chooses among the rest.
    for (option, expected) in [
        ("--gres=gpu:a100:2", "big 0,2"),
        ("--vram=20G", "mixed 2"),
        ("--vram=20G", "mixed 0"),
        ("--vram=20G", "big 1"),
        ("--gres=shard:3", "parted 0 3"),
        ("--gres=gpu:p4:1", "parted 1"),
        ("--gres=shard:1", "parted 0 1"),
    ] {
        assert_eq!(start_sleeping_job(&world, option).allocation, expected, "{option}");
    }

    // A job waits if no shard is free, and is refused if no GPU has enough memory.
    let pending = world.cluster.sbatch(ALICE, &["--gres=shard:1", "--wrap", "true"]);
    world.until(&["why", &pending.to_string()], "gres/shard");
    let refused = world.cluster.run(ALICE, "sbatch", &["--vram=100G", "--wrap", "true"]);
    assert!(refused.code != 0 && refused.err.contains("node configuration is not available"), "{refused:?}");
}

/// Returns the controller's HTTP response to a request for its metrics.
fn fetch_metrics(port: u16) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn use_is_shown_and_an_idle_job_is_told() {
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let metrics = format!("[controller]\nmetrics_address = \"127.0.0.1:{port}\"");
    let world = World::up(
        &[("n1", "", gpu("A100", 128, 0, 1) + &gpu("A100", 128, 1, 2))],
        &metrics,
        "gpu_idle_s = 4\ngpu_idle_ends = true",
    );
    let cluster = &world.cluster;
    let program = world.path("program").display().to_string();
    let busy =
        cluster.sbatch(ALICE, &["--gpus=1", "-J", "train\x1b[2J", "--wrap", &format!("{program} 3")]).to_string();
    let idle = cluster.sbatch(ALICE, &["--gpus=1", "-o", "idle.out", "--wrap", &format!("{program} 5 idle")]);

    // `sstat` and `gpun top` show the busy job's use. The escape sequence in its name does not reach the terminal.
    world.until(&["sstat", "-a", "-n", "-P", "-o", "TRESUsageInTot", "-j", &busy], "gres/gpumem=3M,gres/gpuutil=90");
    let top = world.until(&["top"], " 90% ");
    let row: Vec<&str> = top.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..10], ["n1", "0", "a100", "used", "#########.", "90%", "3M/128M", "40", "70", &busy]);
    assert!(!top.contains('\x1b'), "{top:?}");

    // In a terminal, `gpun top` runs until `q` is pressed.
    let mut terminal = Terminal::start(cluster.command(ALICE, "gpun").arg("top"), 10, 150);
    terminal.until("quits");
    terminal.press("q");
    assert_eq!(terminal.wait(), 0);

    // The metrics report the same use.
    let page = fetch_metrics(port);
    let line = format!(
        "gpunion_job_gpu_utilisation_percent{{node=\"n1\",gpu=\"0\",uuid=\"{}\",job_id=\"{busy}\"}} 90\n",
        uuid(0)
    );
    assert!(page.contains(&line), "{page}");

    // Only the idle job is ended, and its user is told why.
    assert_eq!(cluster.wait_over(idle), "FAILED");
    assert!(world.gpun(&["why", &idle.to_string()]).contains("has not used its GPUs for 4 s"));
    assert!(cluster.read("idle.out").contains("has not used its GPUs for 4 s"), "{}", cluster.read("idle.out"));
    world.until(
        &["sacct", "-n", "-P", "-o", "TRESUsageInTot", "-j", &idle.to_string()],
        "gres/gpumem=5M,gres/gpuutil=0",
    );
    assert_eq!(cluster.state(busy.parse().unwrap()), "RUNNING");
}

/// Waits until the file `out` shows that the CUDA program computes on the GPU with this minor number.
fn wait_for_step_on(cluster: &Cluster, minor: u32) {
    let what = format!("the job computes on GPU {minor}");
    cluster.wait(&what, || cluster.read("out").contains(&uuid(minor)).then_some(()));
}

/// Returns the states of the GPUs of n1.
fn gpu_states(world: &World) -> Vec<String> {
    devices(world, "n1").iter().map(|device| device["state"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_gpu_that_fails_is_drained_alone_and_its_job_requeued() {
    let world = World::up(&[("n1", "", (0..4).map(|minor| gpu("A100", 128, minor, minor)).collect())], "", "");
    let cluster = &world.cluster;
    let program = world.path("program").display().to_string();
    let neighbour = start_sleeping_job(&world, "--gpus=1").id;
    let job = cluster.sbatch(ALICE, &["--gpus=1", "-o", "out", "--wrap", &format!("{program} 1")]);
    wait_for_step_on(cluster, 1);

    // Xids 31 and 69 are a program's own fault, so its GPU stays in use. 79 is a failure, so its job gets another GPU.
    world.xid("n1", 0, 31);
    world.xid("n1", 0, 69);
    world.xid("n1", 1, 79);
    wait_for_step_on(cluster, 2);
    world.until(
        &["why", &job.to_string()],
        "its GPU on n1 failed: NVIDIA A100 at 0000:01:00.0: its driver reported XID 79",
    );

    // The job's new GPU is lost, so the job gets the last one.
    world.edit("n1", |ini| ini.replace("minor = 2\n", "minor = 2\nlost = 1\n"));
    wait_for_step_on(cluster, 3);
    assert_eq!(gpu_states(&world), ["used", "fault", "fault", "used"]);
    let large = cluster.sbatch(ALICE, &["--gpus=4", "--wrap", "true"]);
    world.until(&["why", &large.to_string()], "GPU 1 of n1 is faulty: ");
    for command in ["status", "devices", "top"] {
        world.until(
            &[command],
            "n1: GPU 1 is out of service: its driver reported XID 79; a reboot or its owner's `gpun resume` offers",
        );
    }

    // The GPUs keep their numbers after a restart of the daemon, although the driver lists one fewer.
    cluster.kill("nodes/n1/gpund.pid");
    cluster.start();
    assert_eq!(gpu_states(&world), ["used", "fault", "fault", "used"]);

    // `gpun resume` offers the failed GPU again, but not the lost one.
    world.gpun(&["resume", "--node", "n1"]);
    cluster.wait("only the lost GPU stays drained", || {
        (gpu_states(&world) == ["used", "free", "fault", "used"]).then_some(())
    });

    // A GPU that its driver wants drained keeps its job. One that it wants reset does not.
    world.edit("n1", |ini| ini.replace("minor = 0\n", "minor = 0\nrecovery_action = 4\n") + "recovery_action = 1\n");
    world.until(&["why", &job.to_string()], "at 0000:03:00.0: its driver asks for a reset of the GPU");
    world.until(&["devices"], "GPU 0 is out of service: its driver asks for a reset of the GPU once its jobs have");
    assert_eq!((cluster.state(neighbour).as_str(), cluster.shown(neighbour, "Restarts").as_str()), ("RUNNING", "0"));
}

#[test]
fn gpus_are_offered_while_cuda_works_and_return_without_a_command() {
    let hardware = gpu("A100", 128, 0, 1) + &gpu("A100", 128, 1, 2);
    let world = World::up(&[("n1", "", format!("cuda_init = 802\n{hardware}"))], "", "");
    let cluster = &world.cluster;
    let recover = || {
        world.edit("n1", |ini| ini.replace("cuda_init = 802\n", "").replace("lost = 999\n", ""));
        world.fault("n1", "# no fault");
    };

    // The driver is late. The node takes its GPUs by a restart, which its other jobs outlast.
    world.until(&["status"], "n1: CUDA cannot be used without");
    let without_gpu = start_sleeping_job(&world, "--mem=10").id;
    recover();
    cluster.wait("the GPUs are found", || (gpu_states(&world) == ["free", "free"]).then_some(()));
    assert_eq!(cluster.state(without_gpu), "RUNNING");

    // A job that fails because CUDA does not work returns to the queue.
    let program = world.path("program").display().to_string();
    let script = format!("echo ready; until [ -e go ]; do sleep 0.1; done; {program} 1");
    let job = cluster.sbatch(ALICE, &["--gpus=2", "-o", "out", "--wrap", &script]);
    cluster.wait("the job has started", || cluster.read("out").contains("ready").then_some(()));
    world.fault("n1", "cuda_init = 999");
    fs::write(cluster.work().join("go"), "").unwrap();
    world.until(
        &["why", &job.to_string()],
        "its GPU on n1 failed: NVIDIA A100 at 0000:01:00.0: CUDA does not work on it",
    );
    world.until(&["status"], "after a suspend reload the module nvidia_uvm");
    recover();
    wait_for_step_on(cluster, 0);
    world.gpun(&["scancel", &job.to_string()]);

    // A trial while CUDA is not ready records nothing.
    world.fault("n1", "cuda_init = 802");
    let trial = cluster.wait("a GPU is idle", || {
        Some(cluster.run(User::Root, "gpun", &["doctor", "--gpu"]).out).filter(|out| !out.contains("is idle"))
    });
    assert!(trial.contains("nvidia-fabricmanager") && trial.contains("the earlier result still holds"), "{trial}");
    assert!(!cluster.dir().join("nodes/n1/gpu-proof.json").exists());
    recover();

    // A GPU for which the driver answers "Unknown Error" costs only itself.
    let neighbour = start_sleeping_job(&world, "--gpus=1");
    let lost = if neighbour.allocation.ends_with('0') { 1 } else { 0 };
    world.edit("n1", |ini| ini.replace(&format!("minor = {lost}\n"), &format!("minor = {lost}\nlost = 999\n")));
    let count = |state: &str| gpu_states(&world).iter().filter(|shown| *shown == state).count();
    cluster.wait("it is withheld", || (count("fault") == 1 && count("used") == 1).then_some(()));
    recover();
    cluster.wait("it is offered again", || (count("free") == 1).then_some(()));
    assert_eq!(cluster.shown(neighbour.id, "Restarts"), "0");
}

#[test]
fn no_job_gets_a_gpu_on_which_the_last_one_has_left_a_process() {
    // The driver lists a process on GPU 0 from the start. No real process has that id.
    let hardware = gpu("A100", 128, 0, 1) + "compute_pids = 4999999\n" + &gpu("T4", 128, 1, 2);
    let world = World::up(&[("n1", "", hardware)], "", "");
    let cluster = &world.cluster;
    run_script(&world, &["--gres=gpu:a100:1"], "true");

    // The driver lists a job's process on that GPU, and still lists it after the job has ended.
    let job = cluster.sbatch(ALICE, &["--gres=gpu:a100:1", "--wrap", "exec sleep 600.4999999"]);
    let pid = cluster.wait("the job sleeps", || processes(&["sleep", "600.4999999"]).first().copied());
    world.edit("n1", |ini| ini.replace("4999999", &format!("4999999 {pid}")));
    let seen = cluster.dir().join("nodes/n1/gpu-guests.json");
    cluster.wait("the node sees it", || fs::read_to_string(&seen).ok()?.contains(&format!("\"{pid}\"")).then_some(()));
    let next = cluster.sbatch(ALICE, &["--gres=gpu:a100:1", "--wrap", "true"]);
    world.gpun(&["scancel", &job.to_string()]);
    assert_eq!(cluster.wait_over(job), "CANCELLED");
    world.until(&["devices"], &format!("GPU 0 is out of service: process {pid} of job {job} is still on it"));

    // The other GPU stays in use, and the first is offered again once the process is no longer listed.
    run_script(&world, &["--gres=gpu:t4:1"], "true");
    assert_eq!(cluster.state(next), "PENDING");
    world.edit("n1", |ini| ini.replace(&format!("4999999 {pid}"), "4999999"));
    assert_eq!(cluster.wait_over(next), "COMPLETED");
}

#[test]
fn a_node_whose_driver_was_replaced_keeps_its_jobs_and_gets_no_new_ones() {
    let world = World::up(&[("n1", "", gpu("A100", 128, 0, 1) + &gpu("A100", 128, 1, 2))], "", "");
    let running = start_sleeping_job(&world, "--gpus=1").id;

    world.upgrade_driver("n1");
    world.until(&["devices"], "GPU 1 is out of service: the NVIDIA driver was updated");
    let next = world.cluster.sbatch(ALICE, &["--gpus=1", "--wrap", "true"]);
    world.until(&["why", &next.to_string()], "the NVIDIA driver was updated");
    assert_eq!([running, next].map(|job| world.cluster.state(job)), ["RUNNING", "PENDING"]);
}
