//! GPUs are found, given, fenced and watched. The product's own loaders run against the doubles of NVIDIA's libraries.

use std::{
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::fs::PermissionsExt,
    process::Command,
};

use gpun_e2e::{
    Terminal, User, assert_safe_eq,
    gpus::{World, gpu, source, uuid},
};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use serde_json::{Value, json};

const ALICE: User = User::Guest(61001);

fn recorded(name: &str) -> String {
    fs::read_to_string(source("machines").join(name)).unwrap()
}

fn devices(world: &World, node: &str) -> Vec<Value> {
    serde_json::from_str::<Value>(&world.gpun(&["devices", "--json", node])).unwrap()["gpus"]
        .as_array()
        .unwrap()
        .clone()
}

/// What a job with these options prints.
fn output(world: &World, options: &[&str], script: &str) -> String {
    let job = world.cluster.sbatch_script(ALICE, options, format!("#!/bin/sh\n{script}\n").as_bytes());
    let (state, out) = (world.cluster.wait_over(job), world.cluster.read(&format!("slurm-{job}.out")));
    assert_eq!(state, "COMPLETED", "{options:?}: {out}\n{}", world.gpun(&["why", &job.to_string()]));
    out
}

/// Starts a job that stays, and gives its number with its node and GPUs.
fn stay(world: &World, option: &str) -> (u32, String) {
    let job = world
        .cluster
        .sbatch(ALICE, &[option, "--wrap", "echo $SLURMD_NODENAME $SLURM_JOB_GPUS $SLURM_SHARDS_ON_NODE; sleep 600"]);
    let said = || Some(world.cluster.read(&format!("slurm-{job}.out"))).filter(|out| out.ends_with('\n'));
    (job, world.cluster.wait(option, said).trim().to_owned())
}

#[test]
fn each_recorded_machine_is_found_as_nvidias_own_reader_sees_it() {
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
    let node = |file: &'static str| file.split('.').next().unwrap();
    let mut machines: Vec<_> = rows.iter().map(|(file, _)| (node(file), "", recorded(file))).collect();
    machines.extend([
        ("updated", "", format!("nvml_init = 18\n{}", gpu("T4", 15_360, 0, 1))),
        ("limping", "", gpu("T4", 15_360, 0, 1) + "lost = 1\n" + &gpu("T4", 15_360, 1, 2)),
        // As `gpun import` writes a node whose gres.conf says AutoDetect=nvml.
        ("imported", "gres = \"gpu:gb300:2\"", recorded("gb300-x4.ini")),
    ]);
    let world = World::up(&machines, "", "");
    let gres = |node| world.gpun(&["sinfo", "-h", "-n", node, "-o", "%G"]).trim().to_owned();
    for (file, right) in rows {
        assert_eq!(gres(node(file)), right);
        if file.ends_with(".ini") {
            let mut reader = Command::new("/opt/gpunion-clients/bin/python3");
            let read = reader
                .arg(source("read_nvml.py"))
                .env("LD_LIBRARY_PATH", world.path(&format!("machines/{}/usr/lib", node(file))));
            let theirs: Value = serde_json::from_slice(&read.output().unwrap().stdout).unwrap();
            let ours = devices(&world, node(file)).into_iter().map(|one| {
                let minor: u32 = one["file"].as_str().unwrap().trim_start_matches("/dev/nvidia").parse().unwrap();
                json!({ "uuid": one["uuid"], "name": one["name"], "pci": one["pci"], "minor": minor, "memory_mib": one["memory_mib"] })
            });
            assert_eq!(Value::from_iter(ours), theirs, "{file}");
        }
    }
    let distinct = |node, key: &str| {
        devices(&world, node).iter().map(|one| one[key].to_string()).collect::<std::collections::BTreeSet<_>>().len()
    };
    assert_eq!([distinct("kfd-mi210", "link"), distinct("kfd-mi308-partitions", "uuid")], [2, 32]);
    assert_eq!(["updated", "limping", "imported"].map(gres), ["(null)", "gpu:t4:1", "gpu:gb300:2"]);
    let shown = world.gpun(&["devices"]);
    for words in [
        "updated: NVIDIA's driver was updated",
        "limping: GPU 0 of",
        "is older than 580",
        "MIG instances have no",
        "AMD's GPUs have no",
    ] {
        assert!(shown.contains(words), "{words}\n{shown}");
    }

    let look = "echo $CUDA_VISIBLE_DEVICES/$ROCR_VISIBLE_DEVICES; cd /dev; find dri kfd nvidia* -type c 2>/dev/null | sort | xargs stat -c '%n %Hr:%Lr'";
    assert_eq!(
        output(&world, &["--gres=gpu:1g.20gb"], look),
        "MIG-00000000-0000-0000-0000-000000000001/\nnvidia-caps/nvidia-cap165 508:165\nnvidia-caps/nvidia-cap166 508:166\n\
         nvidia-uvm 509:0\nnvidia-uvm-tools 509:1\nnvidia1 195:1\nnvidiactl 195:255\n"
    );
    let amd = output(&world, &["--gres=gpu:gfx90a:2"], look);
    assert!(amd.starts_with("/0,1\ndri/renderD") && amd.ends_with("kfd 506:0\n") && amd.lines().count() == 4, "{amd}");
}

#[test]
fn a_job_has_its_own_gpus_and_the_driver_in_any_image() {
    // Index, minor number and rank by address all differ.
    let world = World::up(
        &[("n1", "", gpu("A100", 128, 7, 0xb1) + &gpu("A100", 128, 4, 0xc1) + &gpu("A100", 128, 5, 0xa1))],
        "",
        "",
    );
    let cluster = &world.cluster;
    // A file of a device is easy to come by: the kernel has to refuse it.
    for minor in [4, 5, 7] {
        let file = cluster.work().join(format!("copy{minor}"));
        mknod(&file, SFlag::S_IFCHR, Mode::empty(), makedev(195, minor)).unwrap();
        fs::set_permissions(file, fs::Permissions::from_mode(0o666)).unwrap();
    }
    let (holder, place) = stay(&world, "--gpus=1");
    assert_eq!(place, "n1 0");
    let fence = "for at in copy5 copy7 copy4 /dev/nvidia5; do (true < $at) 2>&1 | sed 's/.*: //'; done";
    let (refused, allowed) = ("Operation not permitted", "No such device or address");
    assert_safe_eq!(
        output(&world, &["--gpus=1"], fence).lines().take(3).collect::<Vec<_>>(),
        [refused, allowed, refused]
    );
    assert_safe_eq!(output(&world, &[], fence).lines().take(3).collect::<Vec<_>>(), [refused; 3]);

    let program = world.path("program").display().to_string();
    let both = format!("step 1 {},{}\n", uuid(7), uuid(4));
    let unmasked = format!(
        "env | grep -E 'VISIBLE|ORDINAL|ZE_|JOB_GPUS' | sort; unset CUDA_VISIBLE_DEVICES; {program} 1 | head -1"
    );
    assert_eq!(
        output(&world, &["--gpus=2"], &unmasked),
        format!("CUDA_VISIBLE_DEVICES=0,1\nSLURM_JOB_GPUS=1,2\n{both}")
    );
    let tasks = format!(
        "srun -n2 --gpus-per-task=1 sh -c 'echo $SLURM_PROCID $ROCR_VISIBLE_DEVICES $({program} 1 | head -1)' | sort"
    );
    assert_eq!(output(&world, &["--gpus=2", "-n2"], &tasks), format!("0 step 1 {}\n1 step 1 {}\n", uuid(7), uuid(4)));

    let ([image, mounts], loader) = world.image();
    let inside = format!("echo $LD_LIBRARY_PATH; {loader} {program} 1 | (read -r line; echo $line)");
    assert_eq!(output(&world, &["--gpus=2", &image, &mounts], &inside), format!("/usr/local/nvidia/lib64\n{both}"));
    world.gpun(&["scancel", &holder.to_string()]);
    cluster.wait_clean();
}

#[test]
fn jobs_get_the_smallest_gpu_that_will_do_linked_ones_or_shards() {
    let linked =
        |minor: u32, peer: u32| gpu("A100", 81_920, minor, minor) + &format!("nvlink = 00000000:{peer:02X}:00.0\n");
    let machines = [
        ("big", "", linked(1, 3) + &linked(2, 4) + &linked(3, 1) + &linked(4, 2)),
        ("mixed", "", gpu("L40S", 46_068, 5, 1) + &gpu("T4", 15_360, 6, 2) + &gpu("GeForce RTX 4090", 24_564, 7, 3)),
        ("parted", "gres = \"shard:8\"", gpu("P4", 7_680, 8, 1) + &gpu("P4", 7_680, 9, 2)),
    ];
    let world = World::up(&machines, "", "");
    for (option, right) in [
        ("--gres=gpu:a100:2", "big 0,2"),
        ("--vram=20G", "mixed 2"),
        ("--vram=20G", "mixed 0"),
        ("--vram=20G", "big 1"),
        ("--gres=shard:3", "parted 0 3"),
        ("--gres=gpu:p4:1", "parted 1"),
        ("--gres=shard:1", "parted 0 1"),
    ] {
        assert_eq!(stay(&world, option).1, right, "{option}");
    }
    let waits = world.cluster.sbatch(ALICE, &["--gres=shard:1", "--wrap", "true"]);
    world.until(&["why", &waits.to_string()], "gres/shard");
    let refused = world.cluster.run(ALICE, "sbatch", &["--vram=100G", "--wrap", "true"]);
    assert!(refused.code != 0 && refused.err.contains("node configuration is not available"), "{refused:?}");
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
    let (cluster, program) = (&world.cluster, world.path("program").display().to_string());
    let busy =
        cluster.sbatch(ALICE, &["--gpus=1", "-J", "train\x1b[2J", "--wrap", &format!("{program} 3")]).to_string();
    let idle = cluster.sbatch(ALICE, &["--gpus=1", "-o", "idle.out", "--wrap", &format!("{program} 5 idle")]);

    world.until(&["sstat", "-a", "-n", "-P", "-o", "TRESUsageInTot", "-j", &busy], "gres/gpumem=3M,gres/gpuutil=90");
    let top = world.until(&["top"], " 90% ");
    let row: Vec<&str> = top.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..10], ["n1", "0", "a100", "used", "#########.", "90%", "3M/128M", "40", "70", &busy]);
    assert!(!top.contains('\x1b'), "{top:?}");
    let mut terminal = Terminal::start(cluster.command(ALICE, "gpun").arg("top"), 10, 150);
    terminal.until("quits");
    terminal.press("q");
    assert_eq!(terminal.wait(), 0);
    let (mut stream, mut page) = (TcpStream::connect(("127.0.0.1", port)).unwrap(), String::new());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").and_then(|()| stream.read_to_string(&mut page)).unwrap();
    let line = format!(
        "gpunion_job_gpu_utilisation_percent{{node=\"n1\",gpu=\"0\",uuid=\"{}\",job_id=\"{busy}\"}} 90\n",
        uuid(0)
    );
    assert!(page.contains(&line), "{page}");

    assert_eq!(cluster.wait_over(idle), "FAILED");
    assert!(world.gpun(&["why", &idle.to_string()]).contains("has not used its GPUs for 4 s"));
    assert!(cluster.read("idle.out").contains("has not used its GPUs for 4 s"), "{}", cluster.read("idle.out"));
    world.until(
        &["sacct", "-n", "-P", "-o", "TRESUsageInTot", "-j", &idle.to_string()],
        "gres/gpumem=5M,gres/gpuutil=0",
    );
    assert_eq!(cluster.state(busy.parse().unwrap()), "RUNNING");
}

#[test]
fn a_gpu_that_fails_is_drained_alone_and_its_job_requeued() {
    let world = World::up(&[("n1", "", (0..4).map(|minor| gpu("A100", 128, minor, minor)).collect())], "", "");
    let (cluster, program) = (&world.cluster, world.path("program").display().to_string());
    let (neighbour, _) = stay(&world, "--gpus=1");
    let job = cluster.sbatch(ALICE, &["--gpus=1", "-o", "out", "--wrap", &format!("{program} 1")]);
    let runs_on = |minor| cluster.wait("it computes", || cluster.read("out").contains(&uuid(minor)).then_some(()));
    runs_on(1);
    // The first is the program's own fault.
    world.xid("n1", 0, 31);
    world.xid("n1", 1, 79);
    runs_on(2);
    world.until(
        &["why", &job.to_string()],
        "its GPU on n1 failed: NVIDIA A100 at 0000:01:00.0: its driver reported XID 79",
    );
    world.edit("n1", |ini| ini.replace("minor = 2\n", "minor = 2\nlost = 1\n"));
    runs_on(3);
    let states =
        || devices(&world, "n1").iter().map(|one| one["state"].as_str().unwrap().to_owned()).collect::<Vec<_>>();
    assert_eq!(states(), ["used", "fault", "fault", "used"]);
    let large = cluster.sbatch(ALICE, &["--gpus=4", "--wrap", "true"]);
    world.until(&["why", &large.to_string()], "GPU 1 of n1 is faulty: ");

    // The numbers hold over a restart of the daemon, though the driver lists one GPU less.
    cluster.kill("nodes/n1/gpund.pid");
    cluster.start();
    assert_eq!(states(), ["used", "fault", "fault", "used"]);
    world.gpun(&["resume", "--node", "n1"]);
    cluster.wait("only what is still gone stays drained", || {
        (states() == ["used", "free", "fault", "used"]).then_some(())
    });
    assert_eq!((cluster.state(neighbour).as_str(), cluster.shown(neighbour, "Restarts").as_str()), ("RUNNING", "0"));
}

#[test]
fn no_job_gets_a_gpu_on_which_the_last_one_has_left_a_process() {
    let world = World::up(&[("n1", "", gpu("A100", 128, 0, 1))], "", "");
    let (job, _) = stay(&world, "--gpus=1");
    let next = world.cluster.sbatch(ALICE, &["--gpus=1", "--wrap", "true"]);
    // No process has that number.
    world.edit("n1", |ini| ini + "compute_pids = 4999999\n");
    world.gpun(&["scancel", &job.to_string()]);
    world.until(&["sinfo", "-h", "-o", "%E"], &format!("process 4999999 of job {job} is still on its GPU"));
    assert_safe_eq!(world.cluster.state(next), "PENDING");
}
