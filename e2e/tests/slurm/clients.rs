//! Tests unmodified programs that drive Slurm. Each runs a small workflow from `e2e/clients/` as an ordinary user, and
//! finds our commands on the PATH. `cargo xtask setup` installs the programs.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
};

use gpun_e2e::{Account, Cluster, User};

/// The folder in which `cargo xtask setup` installs the clients. It is below `/opt`, which jobs can see.
const CLIENTS_DIR: &str = "/opt/gpunion-clients";
const TOML: &str = "[cluster]\nname = \"clients\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\nmax_time = \"1:00:00\"\n\
     [controller]\nrest_address = \"127.0.0.1:6820\"\n";
const UID: u32 = 61001;

/// Starts a cluster, and copies the workflows into its work folder. Returns it with a command that runs one of the
/// installed programs there.
fn prepare_client(program: &str, args: &[&str]) -> (Cluster, Command) {
    let installed = fs::read(Path::new(CLIENTS_DIR).join("requirements.txt")).unwrap_or_default();
    assert!(
        installed == include_bytes!("../../clients/requirements.txt"),
        "the clients in {CLIENTS_DIR} are missing or of other versions: run `cargo xtask setup`"
    );

    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
    for entry in fs::read_dir(scripts).expect("the folder of scripts can be listed") {
        let script = entry.expect("the folder of scripts can be read");
        fs::copy(script.path(), cluster.work().join(script.file_name())).expect("the work folder is writable");
    }

    let path = format!("{}:{CLIENTS_DIR}/bin:/usr/bin:/bin", cluster.dir().join("bin").display());
    // With a timeout, a client that hangs fails the test and its output is shown.
    let mut command = Command::new("timeout");
    command.arg("300").arg(Path::new(CLIENTS_DIR).join("bin").join(program));
    command.args(args).current_dir(cluster.work()).env_clear().uid(UID).gid(UID);
    command.env("PATH", path).env("GPUN_DIR", cluster.dir()).env("HOME", cluster.work());
    command.env("USER", "alice").env("LOGNAME", "alice").env("LANG", "C.UTF-8").env("TZ", "UTC");
    (cluster, command)
}

/// Runs an installed program on a new cluster, and checks that it succeeds. Returns the cluster and the standard
/// output.
fn run_client(program: &str, args: &[&str]) -> (Cluster, String) {
    let (cluster, mut command) = prepare_client(program, args);
    let output = command.output().unwrap_or_else(|error| panic!("{program} does not start: {error}"));
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    let err = String::from_utf8_lossy(&output.stderr);
    let jobs = cluster.run(User::Root, "sacct", &["-a", "-o", "jobid,jobname,state,exitcode"]).out;
    assert!(output.status.success(), "{program} {args:?}: {}\n{out}\n{err}\n{jobs}\n{}", output.status, cluster.logs());
    (cluster, out)
}

#[test]
fn submitit_runs_functions() {
    let (cluster, out) = run_client("python3", &["submit_functions.py"]);
    let ranks: String = (0..4).map(|rank| format!("rank {rank} 4 {} 2 ['n1', 'n2']\n", rank / 2)).collect();
    assert_eq!(out, format!("sum 5\nsums [11, 22, 33]\nerror True\n{ranks}states ['COMPLETED']\n"));
    cluster.wait_clean();
}

/// A job that saves its own work, on the signal that it has asked for, continues on another node after a drain.
#[test]
fn submitits_own_checkpoints_are_taken_when_the_owner_comes() {
    let (cluster, mut command) = prepare_client("python3", &["save_itself.py"]);
    let client = command.stdout(Stdio::piped()).spawn().expect("python starts");
    cluster.wait("the job has counted past 20", || {
        let count: u32 = cluster.read_if("at")?.parse().ok()?;
        (count > 20).then_some(())
    });

    let node = cluster.run(User::Root, "squeue", &["-h", "-o", "%N"]).out.trim().to_owned();
    let drained = cluster.run(User::Root, "gpun", &["drain", "--now", "--node", &node]);
    assert_eq!(drained.code, 0, "{drained:?}");

    let output = client.wait_with_output().expect("python ends");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "counted 200 2\n", "{}", cluster.logs());
    cluster.wait_clean();
}

#[test]
fn simple_slurm_chains_scripts() {
    let (cluster, out) = run_client("python3", &["submit_scripts.py"]);
    assert!(out.ends_with("second True\n"), "{out}");
    cluster.wait_clean();
}

#[test]
fn dask_jobqueue_scales_workers() {
    let (cluster, out) = run_client("python3", &["scale_workers.py"]);
    assert_eq!(out, "squares 285\nworkers 2\n");
    cluster.wait_clean();
}

#[test]
fn parsl_runs_apps() {
    let (cluster, out) = run_client("python3", &["run_apps.py"]);
    assert_eq!(out, "doubled [0, 2, 4, 6]\nnodes ['n1', 'n2']\nhello True\n");
    cluster.wait_clean();
}

/// Snakemake checks a named account against `sacctmgr` and `sshare`. This cluster has no accounts, so any name will do.
#[test]
fn snakemake_runs_rules() {
    let short_polling = ["--seconds-between-status-checks", "1", "--slurm-init-seconds-before-status-checks", "1"];
    let executor = ["--executor", "slurm", "--jobs", "4"];
    let mut args = vec!["--latency-wait", "10", "--default-resources", "slurm_partition=debug", "slurm_account=lab"];
    args.extend(short_polling);
    args.extend(executor);
    let (cluster, _) = run_client("snakemake", &args);
    assert_eq!(cluster.read("snake/sum.txt"), "4+9+16\n");
    let accounts = cluster.run(User::Root, "sacct", &["-a", "-X", "-nP", "-o", "account"]).out;
    assert_eq!(accounts, "lab\n".repeat(3));
    cluster.wait_clean();
}

/// Runs the tests that the authors of pyslurmutils wrote for a real `slurmrestd`.
#[test]
fn pyslurmutils_passes_its_own_tests() {
    let tests = ["--pyargs", "pyslurmutils.tests.test_base", "pyslurmutils.tests.test_script", "-k", "production"];
    let (cluster, mut pytest) = prepare_client("pytest", &tests);
    let token = Account::new(&cluster, "alice", UID).sh("gpun token");
    pytest.args(["-p", "no:cacheprovider", "--slurm-api-version=v0.0.42"]);
    pytest.arg(format!("--slurm-root-directory={}", cluster.work().join("alice").display()));
    pytest.env("SLURM_URL", "http://127.0.0.1:6820").env("SLURM_USER", "alice").env("SLURM_TOKEN", token.trim());
    let out = String::from_utf8(pytest.output().expect("pytest starts").stdout).unwrap();
    assert!(
        out.contains("= 11 passed, ") && !out.contains("skipped") && !out.contains("error"),
        "{out}\n{}",
        cluster.logs()
    );
    cluster.wait_clean();
}
