//! What a guest can't do on a node: become root, reach other people's files, or cost them a job.

use std::{
    fs,
    os::unix::{
        fs::{PermissionsExt, chown},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use gpun_core::{Digest, view::JobView};
use gpun_e2e::{Cluster, User, assert_safe, assert_safe_eq, small_image, wait_for};
use gpun_proto::{CONTROLLER_SOCKET, decode, pb, quick::BlockingClient};

const TOML: &str = "[cluster]\nname = \"doors\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);
const BOB: u32 = 61002;

fn cluster() -> Cluster {
    Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], TOML)
}

/// Runs a program as a guest; true if it succeeds.
fn as_guest(uid: u32, program: &str, args: &[&str]) -> bool {
    let mut command = Command::new(program);
    command.args(args).uid(uid).gid(uid).current_dir("/").stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// All files below a folder.
fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut left = vec![folder.to_owned()];
    while let Some(folder) = left.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let is_dir = entry.file_type().unwrap().is_dir();
            if is_dir { left.push(entry.path()) } else { found.push(entry.path()) }
        }
    }
    found
}

#[test]
fn images_and_the_clusters_state_are_closed_to_users() {
    let cluster = cluster();
    let image = small_image(&cluster);
    let container = format!("--container-image={image}");
    let job = cluster.sbatch_script(ALICE, &[&container, "-o", "image.out"], b"#!/bin/sh\n/busybox-root echo in\n");
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}{}", cluster.read("image.out"), cluster.logs());
    assert_eq!(cluster.read("image.out"), "in\n");
    let shells: Vec<_> = files(cluster.dir()).into_iter().filter(|path| path.ends_with("busybox-root")).collect();
    assert!(!shells.is_empty(), "the layer is unpacked somewhere");
    for shell in shells {
        assert_safe!(!as_guest(61001, &shell.to_string_lossy(), &["true"]), "{}", shell.display());
    }

    // A checkpoint fills the vault, and a sealed job the depot.
    cluster.sh(ALICE, &format!("mkdir p; cd p; sbatch -H --workspace=sync {container} --wrap true"));
    let saved = cluster.sbatch(ALICE, &["--wrap", "touch runs; sleep 1000"]);
    cluster.wait("it runs", || cluster.read_if("runs"));
    cluster.sh(ALICE, &format!("gpun checkpoint --wait {saved}"));
    let is_readable = |file: &Path| as_guest(61001, "/usr/bin/head", &["-c1", &file.to_string_lossy()]);
    assert!(is_readable(&cluster.dir().join("cluster.pub")));
    let all = files(cluster.dir());
    for name in ["state", "nodes", "cluster.key", "vault", "depot"] {
        let closed: Vec<_> = all.iter().filter(|path| path.starts_with(cluster.dir().join(name))).collect();
        assert!(!closed.is_empty(), "{name}");
        for file in closed {
            assert_safe!(!is_readable(file), "{}", file.display());
        }
    }
    let mut controller = BlockingClient::connect(&cluster.dir().join(CONTROLLER_SOCKET)).unwrap();
    let mut keys = Vec::new();
    let listed = controller.list_jobs(&pb::ListJobsRequest::default(), |reply| {
        let views = reply.jobs.iter().map(|bytes| decode::<JobView>(bytes).unwrap());
        keys.extend(views.filter_map(|view| Some(view.job.checkpoint.as_ref()?.manifest)));
    });
    listed.unwrap();
    assert_safe_eq!(keys, [Digest([0; 32])], "a listing has the key of a checkpoint");
}

#[test]
fn a_mounts_place_is_made_by_its_user_or_not_at_all() {
    let cluster = cluster();
    let homes = cluster.work().join("homes");
    for (name, uid) in [("alice", 61001), ("bob", BOB)] {
        let home = homes.join(name);
        fs::create_dir_all(&home).unwrap();
        fs::set_permissions(&home, fs::Permissions::from_mode(0o755)).unwrap();
        chown(&home, Some(uid), Some(uid)).unwrap();
    }
    std::os::unix::fs::symlink(homes.join("bob"), homes.join("alice/link")).unwrap();
    let at = |path: &str| homes.join(path).to_string_lossy().into_owned();
    let script = |path: &str| format!("#!/bin/sh\ncat {path}\n");
    // target, whether the job runs
    let rows = [("bob/.bash_login", false), ("alice/link/.bash_login", false), ("alice/new/name", true)];
    for (target, runs) in rows {
        let (target, out) = (at(target), format!("{}.out", target.replace('/', "_")));
        let mount = format!("--container-mounts=/etc/hostname:{target}");
        let options =
            [mount.as_str(), "-D", &at(""), "-o", &cluster.work().join(&out).to_string_lossy()].map(str::to_owned);
        let options: Vec<&str> = options.iter().map(String::as_str).collect();
        let job = cluster.sbatch_script(ALICE, &options, script(&target).as_bytes());
        let state = cluster.wait_over(job);
        assert_safe!(runs || state != "COMPLETED", "{target}");
        assert_eq!(state == "COMPLETED", runs, "{target}: {state}\n{}\n{}", cluster.read(&out), cluster.logs());
        if runs {
            assert_eq!(cluster.read(&out), fs::read_to_string("/etc/hostname").unwrap());
        }
    }
    assert_safe_eq!(files(&homes.join("bob")), [] as [PathBuf; 0]);
    let made = fs::metadata(homes.join("alice/new/name")).unwrap();
    assert_eq!((std::os::unix::fs::MetadataExt::uid(&made), made.len()), (61001, 0));
    let nodes = cluster.run(User::Root, "sinfo", &["-h", "-o", "%T"]);
    assert_eq!(nodes.out.trim(), "idle");
}

#[test]
fn a_step_ends_whatever_its_tasks_say_of_it() {
    let cluster = cluster();
    // Everything that a task can write to is filled with false ends of tasks, while a second one runs.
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
    let cluster = cluster();
    // Both a text without end and a whole, false end, of 3 MB each.
    let script = "#!/bin/sh\nhead -c 3000000 /dev/zero | tr '\\0' x > words\n\
        (echo -n 'end 0 0 5 '; cat words; echo) > /.gpun/exit; kill -9 $$\n";
    let jobs = [script.to_owned(), script.replace("; echo) >", ") >")].map(|script| {
        let loud = cluster.sbatch_script(ALICE, &["-o", "/dev/null"], script.as_bytes());
        (loud, cluster.sbatch(User::Guest(BOB), &["--wrap", "true"]))
    });
    for (loud, next) in jobs {
        cluster.wait_over(loud);
        assert_eq!(cluster.wait_over(next), "COMPLETED");
    }
    cluster.wait_clean();
}

#[test]
fn an_endless_search_for_nodes_stops_nobody() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000", "--gres", "gpu:t:1"], TOML);
    let holder = cluster.sbatch(ALICE, &["--mem=100", "--gpus=1", "--wrap", "sleep 1000"]);
    cluster.wait_state(holder, "RUNNING");
    cluster.sbatch(ALICE, &["--mem=100", "-O", "-n1", "--gpus=1", "--gpus-per-task=0", "--wrap", "true"]);
    let next = cluster.sbatch(User::Guest(BOB), &["--mem=100", "--wrap", "true"]);
    assert_eq!(cluster.wait_over(next), "COMPLETED");
}

#[test]
fn signals_reach_steps() {
    let cluster = cluster();
    let task = "trap \"echo saved >> NAME\" USR1; touch NAME.$SLURM_PROCID; \
        until grep -qs saved NAME; do sleep 0.05; done; true";
    let script = |name: &str| {
        format!("#!/bin/bash\ntrap 'echo script >> {name}' USR1\nsrun -n2 bash -c '{}'\n", task.replace("NAME", name))
    };
    let by_hand = cluster.sbatch_script(ALICE, &["-n2"], script("hand").as_bytes());
    let wait_for_traps = |name: &str| {
        cluster.wait("both tasks run", || {
            cluster.read_if(&format!("{name}.0")).and(cluster.read_if(&format!("{name}.1")))
        });
    };
    wait_for_traps("hand");
    assert_eq!(cluster.run(ALICE, "scancel", &["-s", "USR1", &by_hand.to_string()]).code, 0);
    assert_eq!(cluster.wait_over(by_hand), "COMPLETED", "{}", cluster.logs());
    let warned = cluster.sbatch_script(ALICE, &["-n2", "-t", "60", "--signal=USR1@600"], script("limit").as_bytes());
    wait_for_traps("limit");
    // With this limit the signal is due.
    assert_eq!(cluster.run(ALICE, "scontrol", &["update", &format!("jobid={warned}"), "timelimit=10"]).code, 0);
    assert_eq!(cluster.wait_over(warned), "COMPLETED", "{}", cluster.logs());
    for name in ["hand", "limit"] {
        assert!(cluster.read(name).lines().all(|line| line == "saved"), "steps only: {}", cluster.read(name));
    }
}

#[test]
fn folders_without_end_cost_nobody_anything() {
    let cluster = cluster();
    let script = "#!/usr/bin/python3\nimport os\nfor _ in range(20000):\n    os.mkdir('d'); os.chdir('d')\n";
    fs::write(cluster.work().join("deep.py"), script).unwrap();
    let run = format!("#!/bin/sh\ncd /tmp && python3 {}\n", cluster.work().join("deep.py").display());
    let job = cluster.sbatch_script(ALICE, &["-o", "deep.out"], run.as_bytes());
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.read("deep.out"));
    // Its files may take long; the node goes on, also after a restart in between.
    for restart in [true, false] {
        let next = cluster.sbatch(User::Guest(BOB), &["--wrap", "true"]);
        assert_eq!(cluster.wait_over(next), "COMPLETED");
        if restart {
            cluster.kill("nodes/n1/gpund.pid");
            cluster.start();
        }
    }
    wait_for("nothing of them is left", Duration::from_secs(300), || {
        let left = |name: &str| fs::read_dir(cluster.dir().join("nodes/n1").join(name)).unwrap().count();
        (left("jobs") == 0 && left("trash") == 0).then_some(())
    });
}
