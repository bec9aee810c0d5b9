//! Tests that a guest on a node cannot become root, reach other people's files, or make their jobs fail.

use std::{
    fs,
    os::unix::{
        fs::{MetadataExt, PermissionsExt, chown, symlink},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use gpun_core::{Digest, view::JobView};
use gpun_e2e::{Cluster, User, small_image, wait_for};
use gpun_proto::{CONTROLLER_SOCKET, decode, pb, quick::BlockingClient};

const TOML: &str = "[cluster]\nname = \"doors\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const ALICE_UID: u32 = 61001;
const BOB_UID: u32 = 61002;
const ALICE: User = User::Guest(ALICE_UID);
const BOB: User = User::Guest(BOB_UID);

fn start_cluster() -> Cluster {
    Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], TOML)
}

/// Runs a program as Alice, outside of any job, and returns whether it succeeds.
fn alice_can_run(program: &str, args: &[&str]) -> bool {
    let mut command = Command::new(program);
    command.args(args).uid(ALICE_UID).gid(ALICE_UID).current_dir("/").stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

fn alice_can_read(file: &Path) -> bool {
    alice_can_run("/usr/bin/head", &["-c1", &file.to_string_lossy()])
}

/// Returns the paths of everything below a folder, except for folders. Links are not followed.
fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut unvisited = vec![folder.to_owned()];
    while let Some(folder) = unvisited.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            if entry.file_type().unwrap().is_dir() {
                unvisited.push(entry.path());
            } else {
                files.push(entry.path());
            }
        }
    }
    files
}

/// Returns the checkpoint keys that the controller's listing of jobs contains.
fn listed_checkpoint_keys(cluster: &Cluster) -> Vec<Digest> {
    let mut controller = BlockingClient::connect(&cluster.dir().join(CONTROLLER_SOCKET)).unwrap();
    let mut keys = Vec::new();
    let listed = controller.list_jobs(&pb::ListJobsRequest::default(), |reply| {
        for bytes in &reply.jobs {
            let view: JobView = decode(bytes).unwrap();
            if let Some(checkpoint) = &view.job.checkpoint {
                keys.push(checkpoint.manifest);
            }
        }
    });
    listed.unwrap();
    keys
}

#[test]
fn images_and_the_clusters_state_are_closed_to_users() {
    let cluster = start_cluster();
    let image = small_image(&cluster);
    let container = format!("--container-image={image}");

    // A job can run the image's program, but its user cannot run the unpacked copy on the node.
    let job = cluster.sbatch_script(ALICE, &[&container, "-o", "image.out"], b"#!/bin/sh\n/busybox-root echo in\n");
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}{}", cluster.read("image.out"), cluster.logs());
    assert_eq!(cluster.read("image.out"), "in\n");
    let shells: Vec<_> = files_below(cluster.dir()).into_iter().filter(|path| path.ends_with("busybox-root")).collect();
    assert!(!shells.is_empty(), "the image's layer must be unpacked in the cluster's folder");
    for shell in shells {
        assert!(!alice_can_run(&shell.to_string_lossy(), &["true"]), "{}", shell.display());
    }

    // A sealed job puts files into the depot, and a checkpoint puts files into the vault.
    cluster.sh(ALICE, &format!("mkdir p; cd p; sbatch -H --workspace=sync {container} --wrap true"));
    let saved = cluster.sbatch(ALICE, &["--wrap", "touch runs; sleep 1000"]);
    cluster.wait("the job runs", || cluster.read_if("runs"));
    cluster.sh(ALICE, &format!("gpun checkpoint --wait {saved}"));

    // A user can read the cluster's public key, but no file of its state.
    assert!(alice_can_read(&cluster.dir().join("cluster.pub")));
    let all_files = files_below(cluster.dir());
    for name in ["state", "nodes", "cluster.key", "vault", "depot"] {
        let closed: Vec<_> = all_files.iter().filter(|path| path.starts_with(cluster.dir().join(name))).collect();
        assert!(!closed.is_empty(), "there is no file in {name}");
        for file in closed {
            assert!(!alice_can_read(file), "{}", file.display());
        }
    }

    assert_eq!(listed_checkpoint_keys(&cluster), [Digest([0; 32])], "a listing has the key of a checkpoint");
}

#[test]
fn a_mounts_place_is_made_by_its_user_or_not_at_all() {
    let cluster = start_cluster();
    let homes = cluster.work().join("homes");
    for (name, uid) in [("alice", ALICE_UID), ("bob", BOB_UID)] {
        let home = homes.join(name);
        fs::create_dir_all(&home).unwrap();
        fs::set_permissions(&home, fs::Permissions::from_mode(0o755)).unwrap();
        chown(&home, Some(uid), Some(uid)).unwrap();
    }
    symlink(homes.join("bob"), homes.join("alice/link")).unwrap();
    let work_dir = homes.join("").display().to_string();

    // Each row is a mount's target that does not exist, and whether Alice's job may run with it.
    let rows = [("bob/.bash_login", false), ("alice/link/.bash_login", false), ("alice/new/name", true)];
    for (relative_target, runs) in rows {
        let target = homes.join(relative_target).display().to_string();
        let out = format!("{}.out", relative_target.replace('/', "_"));
        let out_path = cluster.work().join(&out).display().to_string();
        let mount = format!("--container-mounts=/etc/hostname:{target}");
        let script = format!("#!/bin/sh\ncat {target}\n");
        let job = cluster.sbatch_script(ALICE, &[&mount, "-D", &work_dir, "-o", &out_path], script.as_bytes());
        let state = cluster.wait_over(job);
        assert!(runs || state != "COMPLETED", "{target}");
        assert_eq!(state == "COMPLETED", runs, "{target}: {state}\n{}\n{}", cluster.read(&out), cluster.logs());
        if runs {
            assert_eq!(cluster.read(&out), fs::read_to_string("/etc/hostname").unwrap());
        }
    }

    // Nothing was created in Bob's home. The target in Alice's home is her own empty file, and the node is unharmed.
    assert_eq!(files_below(&homes.join("bob")), [] as [PathBuf; 0]);
    let created = fs::metadata(homes.join("alice/new/name")).unwrap();
    assert_eq!((created.uid(), created.len()), (ALICE_UID, 0));
    let nodes = cluster.run(User::Root, "sinfo", &["-h", "-o", "%T"]);
    assert_eq!(nodes.out.trim(), "idle");
}

#[test]
fn a_step_ends_whatever_its_tasks_say_of_it() {
    let cluster = start_cluster();
    // Two tasks write false reports of starts and exits to every socket and pipe of the step that they can reach.
    let script = r#"#!/bin/bash
cat > liar.py <<'END'
import glob, os, socket
for _ in range(300):
    for path in glob.glob('/.gpun/steps/*'):
        for text in (b'exit 0 7 0 1 1 1', b'start 0 1', b'start 1 1', b'exit 1 7 0 1 1 1\n', b'x'):
            s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            s.settimeout(0.2)
            try: s.sendto(text, path)
            except OSError: pass
            s.close()
            try:
                fd = os.open(path, os.O_WRONLY | os.O_NONBLOCK)
                os.write(fd, text[:1] if '/s' in path else b'')
                os.close(fd)
            except OSError: pass
END
srun -n2 bash -c 'python3 liar.py; exit $((SLURM_PROCID + 3))'; echo rc $?
srun -n1 echo after
"#;
    let job = cluster.sbatch_script(ALICE, &["-n2", "-o", "liar.out"], script.as_bytes());
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.read("liar.out"));
    let out = cluster.read("liar.out");
    assert!(out.contains("rc 4\nafter\n"), "{out}");
    cluster.wait_clean();
}

#[test]
fn an_end_in_any_number_of_words_fails_nobody() {
    let cluster = start_cluster();
    // Two jobs write a false exit record of 3 MB: one ends it with a newline, and the other leaves it incomplete.
    let script = "#!/bin/sh\nhead -c 3000000 /dev/zero | tr '\\0' x > words\n\
        (echo -n 'end 0 0 5 '; cat words; echo) > /.gpun/exit; kill -9 $$\n";
    let mut jobs = Vec::new();
    for script in [script.to_owned(), script.replace("; echo) >", ") >")] {
        let alices_job = cluster.sbatch_script(ALICE, &["-o", "/dev/null"], script.as_bytes());
        let bobs_job = cluster.sbatch(BOB, &["--wrap", "true"]);
        jobs.push((alices_job, bobs_job));
    }
    for (alices_job, bobs_job) in jobs {
        cluster.wait_over(alices_job);
        assert_eq!(cluster.wait_over(bobs_job), "COMPLETED");
    }
    cluster.wait_clean();
}

#[test]
fn an_endless_search_for_nodes_stops_nobody() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000", "--gres", "gpu:t:1"], TOML);
    let holder = cluster.sbatch(ALICE, &["--mem=100", "--gpus=1", "--wrap", "sleep 1000"]);
    cluster.wait_state(holder, "RUNNING");

    // The scheduler must finish its search for this request, whose task takes none of the GPUs that it asks for.
    cluster.sbatch(ALICE, &["--mem=100", "-O", "-n1", "--gpus=1", "--gpus-per-task=0", "--wrap", "true"]);
    let next = cluster.sbatch(BOB, &["--mem=100", "--wrap", "true"]);
    assert_eq!(cluster.wait_over(next), "COMPLETED");
}

/// Returns a script with a step of two tasks, which run until one has received SIGUSR1. On that signal, a task appends
/// `saved` to the file `name`, and the script itself would append `script`. A task fails if its child was signalled.
fn trapping_script(name: &str) -> String {
    let task = "trap \"echo saved >> NAME\" USR1; \
        (touch NAME.$SLURM_PROCID; until grep -qs saved NAME; do sleep 0.1; done) & child=$!; \
        until grep -qs saved NAME; do sleep 0.1; done; wait $child || wait $child";
    format!("#!/bin/bash\ntrap 'echo script >> {name}' USR1\nsrun -n2 bash -c '{}'\n", task.replace("NAME", name))
}

/// Waits until both tasks of a [`trapping_script`] have set their traps.
fn wait_for_traps(cluster: &Cluster, name: &str) {
    cluster.wait("both tasks run", || cluster.read_if(&format!("{name}.0")).and(cluster.read_if(&format!("{name}.1"))));
}

#[test]
fn signals_reach_steps() {
    let cluster = start_cluster();

    // The user sends the signal with `scancel`.
    let by_hand = cluster.sbatch_script(ALICE, &["-n2"], trapping_script("hand").as_bytes());
    wait_for_traps(&cluster, "hand");
    assert_eq!(cluster.run(ALICE, "scancel", &["-s", "USR1", &by_hand.to_string()]).code, 0);
    assert_eq!(cluster.wait_over(by_hand), "COMPLETED", "{}", cluster.logs());

    // The signal is due ten minutes before the time limit, so lowering the limit to ten minutes sends it.
    let warned =
        cluster.sbatch_script(ALICE, &["-n2", "-t", "60", "--signal=USR1@600"], trapping_script("limit").as_bytes());
    wait_for_traps(&cluster, "limit");
    assert_eq!(cluster.run(ALICE, "scontrol", &["update", &format!("jobid={warned}"), "timelimit=10"]).code, 0);
    assert_eq!(cluster.wait_over(warned), "COMPLETED", "{}", cluster.logs());

    for name in ["hand", "limit"] {
        let log = cluster.read(name);
        assert!(log.lines().all(|line| line == "saved"), "only the steps may get the signal: {log}");
    }
}

#[test]
fn soak_only_folders_without_end_cost_nobody_anything() {
    let cluster = start_cluster();

    // A job leaves 20,000 nested folders in its `/tmp`.
    let program = "#!/usr/bin/python3\nimport os\nfor _ in range(20000):\n    os.mkdir('d'); os.chdir('d')\n";
    fs::write(cluster.work().join("deep.py"), program).unwrap();
    let script = format!("#!/bin/sh\ncd /tmp && python3 {}\n", cluster.work().join("deep.py").display());
    let job = cluster.sbatch_script(ALICE, &["-o", "deep.out"], script.as_bytes());
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.read("deep.out"));

    // Removing them may take long. The node runs other jobs meanwhile, even after a restart of its daemon.
    for restart in [true, false] {
        let next = cluster.sbatch(BOB, &["--wrap", "true"]);
        assert_eq!(cluster.wait_over(next), "COMPLETED");
        if restart {
            cluster.kill("nodes/n1/gpund.pid");
            cluster.start();
        }
    }
    let node_dir = cluster.dir().join("nodes/n1");
    wait_for("the folders are removed", Duration::from_secs(300), || {
        (is_empty_folder(&node_dir.join("jobs")) && is_empty_folder(&node_dir.join("trash"))).then_some(())
    });
}

fn is_empty_folder(folder: &Path) -> bool {
    fs::read_dir(folder).unwrap().next().is_none()
}
