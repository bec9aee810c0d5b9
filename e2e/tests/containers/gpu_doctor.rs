//! Tests the report of `gpun doctor --gpu`, its judgement of busy and faulty drivers, and its move between two nodes.
//! Containers and CRIU are real, and NVIDIA's libraries are test doubles.

use std::{fs, process::Command};

use gpun_e2e::{
    Ran, User,
    gpus::{World, gpu, source},
};
use serde_json::{Value, json};

const REPORT_FILE: &str = "report.json";

/// Runs `gpun doctor --gpu --report` with more options. Returns what it has printed, and the report.
fn run_doctor(world: &World, options: &[&str]) -> (Ran, Value) {
    let args = [&["doctor", "--gpu", "--report", REPORT_FILE][..], options].concat();
    let ran = world.cluster.run(User::Root, "gpun", &args);
    let text = world.cluster.read(REPORT_FILE);
    assert!(!text.contains(world.cluster.dir().to_str().unwrap()), "{text}");
    let report: Value = serde_json::from_str(&text).unwrap_or_else(|_| panic!("{ran:?}"));
    assert_eq!(report["ok"], ran.code == 0, "{ran:?}\n{report:#}");
    (ran, report)
}

fn texts(list: &Value) -> Vec<&str> {
    list.as_array().unwrap().iter().map(|item| item.as_str().unwrap()).collect()
}

/// Returns the last check of a report, which is the one that has failed, if any has.
fn last_check(report: &Value) -> &Value {
    report["checks"].as_array().unwrap().last().unwrap()
}

/// Returns the properties of a node's GPUs that do not change.
fn hardware_of(world: &World, node: &str) -> Vec<Value> {
    let listing: Value = serde_json::from_str(&world.gpun(&["devices", "--json", node])).unwrap();
    let keys = ["gpu", "type", "uuid", "name", "driver", "pci", "file", "link", "memory_mib", "mig"];
    listing["gpus"].as_array().unwrap().iter().map(|gpu| json!(keys.map(|key| &gpu[key]))).collect()
}

#[test]
fn a_reports_recordings_load_into_the_doubles_as_the_same_gpus() {
    // In the order of the nodes' names, which is that of the recordings.
    let files = ["a100-mig.ini", "gb300-x4.ini", "kfd-mi210.txt", "rtx-4000-desktop.ini"];
    let nodes = ["n1", "n2", "n3", "n4"];
    let mut originals = Vec::new();
    for (node, file) in nodes.into_iter().zip(files) {
        let hardware = fs::read_to_string(source("machines").join(file)).unwrap();
        // No GPU has memory for the test program, so no check runs.
        originals.push((node, "", hardware.replace("\nused_mib = ", "\nused_mib = 999999")));
    }
    originals[0].2 = originals[0].2.replace("memory_mib = 19968", "memory_mib = 19968\nused_mib = 19968");
    let world = World::up(&originals, "", "");
    let (ran, report) = run_doctor(&world, &[]);
    assert_eq!(ran.code, 1, "{ran:?}");
    let expected = nodes.map(|node| hardware_of(&world, node));
    drop(world);

    let mut copies = Vec::new();
    for (node, recording) in nodes.into_iter().zip(report["recordings"].as_array().unwrap()) {
        let hardware = texts(&json!([recording["machine_ini"], recording["kfd_topology"]])).concat();
        copies.push((node, "", hardware));
    }
    let world = World::up(&copies, "", "");
    for (node, expected) in nodes.into_iter().zip(expected) {
        assert!(!expected.is_empty(), "{node}");
        assert_eq!(hardware_of(&world, node), expected, "{node}: {report:#}");
    }
}

#[test]
fn a_busy_gpu_is_not_blamed_and_a_faulty_driver_is_reported() {
    let world = World::up(&[("n1", "", gpu("A100", 128, 0, 1))], "", "");
    let proof_file = world.cluster.dir().join("nodes/n1/gpu-proof.json");
    let idle_machine = fs::read_to_string(world.path("machines/n1/machine.ini")).unwrap();
    let mut owners_program = Command::new("sleep").arg("600").spawn().unwrap();
    let pid = owners_program.id();

    // Graphics hold the memory, or the owner computes. Neither says anything about the GPU.
    let rows = [
        (format!("used_mib = 120\ngraphics_pids = {pid}:120:0\n"), "has 8 MiB free, and the test needs 32 MiB"),
        (format!("used_mib = 2\ncompute_pids = {pid}:2:99\n"), "is used by another program"),
    ];
    for (lines, reason) in rows {
        world.edit("n1", |_| format!("{idle_machine}{lines}"));
        let (ran, report) = run_doctor(&world, &[]);
        assert!(ran.out.contains("no NVIDIA A100 is idle") && ran.out.contains(reason), "{ran:?}");
        assert!(!proof_file.exists() && !report.to_string().contains("sleep"), "{report:#}");
    }

    // A program that only holds a context does not keep the doctor away. The driver's fault is in the report.
    world.edit("n1", |_| format!("{idle_machine}used_mib = 2\ncompute_pids = {pid}:2:0\n"));
    world.fault("n1", "fail_in = lock");
    let (_, report) = run_doctor(&world, &[]);
    assert!(report["checks"][0]["advice"].is_null() && last_check(&report)["check"] == "free", "{report:#}");
    let calls = texts(&report["calls"]);
    assert!(calls.iter().any(|call| call.starts_with("Lock ") && call.contains("returned 999")), "{report:#}");
    owners_program.kill().unwrap();
    owners_program.wait().unwrap();

    // A driver that mixes up its answers after a caller was killed saves no program.
    world.edit("n1", |_| idle_machine.clone());
    world.fault("n1", "stale_answers = 1");
    let (_, report) = run_doctor(&world, &[]);
    assert!(report["ok"] == false && last_check(&report)["check"] == "kill", "{report:#}");
    assert!(texts(&report["calls"]).contains(&"GetState - did not return"), "{report:#}");
    world.until(&["devices"], "after a caller of the driver was killed");

    // A driver that does not even start is described too.
    world.fault("n1", "nvml_init = 18");
    let (_, report) = run_doctor(&world, &[]);
    assert!(report["ok"] == false && report["recordings"][0]["machine_ini"] == "nvml_init = 18\n", "{report:#}");
}

#[test]
fn a_job_moves_to_another_node_and_the_report_has_each_check_and_call() {
    let world = World::up(&[("lab1", "", gpu("A100", 128, 0, 1)), ("lab2", "", gpu("A100", 128, 1, 1))], "", "");
    let unknown = world.cluster.run(User::Root, "gpun", &["doctor", "--gpu", "--to", "lab3"]);
    assert!(unknown.code == 1 && unknown.err.contains("there is no node lab3"), "{unknown:?}");

    // With `--from`, only the move is tried, and that needs nodes that have passed.
    let (ran, report) = run_doctor(&world, &["--from", "lab1", "--to", "lab2"]);
    assert!(ran.out.contains("programs on lab1 cannot be saved") && report["ok"] == false, "{ran:?}");

    let (ran, report) = run_doctor(&world, &["--to", "lab2"]);
    assert!(ran.code == 0 && ran.out.contains("moved from lab1 to lab2 with its 16 MiB intact"), "{ran:?}");
    assert!(ran.out.contains("a job with a monitor of its GPU"), "{ran:?}");
    assert!(ran.out.contains("SKIP   move on lab2 at 0000:01:00.0: NVIDIA A100: not tested"), "{ran:?}");
    assert!(!report.to_string().contains("lab1"), "{report:#}");
    let driver_log = fs::read_to_string(world.path("calls")).unwrap();
    let last_restore = driver_log.lines().rfind(|line| line.contains(" restore ")).unwrap();
    assert!(last_restore.starts_with("lab2 ") && last_restore.ends_with(" 0"), "{driver_log}");
    let history = world.gpun(&["sacct", "-D", "-X", "-n", "-o", "NodeList"]);
    assert_eq!(history.split_whitespace().collect::<Vec<_>>(), ["lab1", "lab2"]);
    assert_eq!(world.gpun(&["squeue", "-h"]), "");

    let checks = report["checks"].as_array().unwrap();
    let names: Vec<&Value> = checks.iter().map(|check| &check["check"]).collect();
    let of_one_node = ["use", "free", "save", "fork", "move", "monitor", "kill"];
    assert_eq!(names, [&of_one_node[..], &of_one_node, &["cluster move"]].concat());
    assert!(checks.iter().all(|check| check["duration_ms"].is_u64()), "{report:#}");
    let calls = texts(&report["calls"]);
    assert_eq!(checks.iter().filter_map(|check| check["call_count"].as_u64()).sum::<u64>(), calls.len() as u64);
    for name in ["cuInit ", "cuLaunchKernel ", "Lock ", "Checkpoint ", "Restore ", "Unlock "] {
        assert!(calls.iter().any(|call| call.starts_with(name) && call.ends_with(" ok")), "{name}: {calls:?}");
    }
    for program in ["gpund", "kernel", "runc", "criu"] {
        assert!(report["system"][program].as_str().unwrap().contains('.'), "{program}: {report:#}");
    }
    assert!(texts(&report["recordings"][0]["calls"])[0].starts_with("nvmlInit "), "{report:#}");
}
