//! `cargo xtask survive` tests whether the programs that researchers run survive a drain.
//!
//! Each program runs twice: once undisturbed, and once through `gpun drain --now`. It prints lines that begin with
//! `step` and one that begins with `result`, and those of both runs must be equal. The command also runs the
//! measurements of [`mod@bench`] and the scenarios of [`chain`], [`main_job`], [`object_store`], [`other_programs`], [`project`], [`proof`],
//! [`science`], [`servers`], [`slurm_owner`], [`students_scripts`], [`training`], [`lab_training`] and [`unlike`].

mod bench;
mod chain;
mod containers;
mod front_ends;
mod gpu_cluster;
mod lab_training;
mod linked_cluster;
mod machine;
mod main_job;
mod model_server;
mod notebook;
mod object_store;
mod other_programs;
mod pages_job;
mod project;
mod proof;
mod sampler;
mod science;
mod sealed_job;
mod servers;
mod slurm_owner;
mod students_scripts;
mod training;
mod training_job;
mod unlike;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::{fs::chown, fs::symlink, process::CommandExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use gpun_testkit::Cluster;
use gpun_testkit::disk::{FileSystem, OwnDisk, remove_with_disks};
use gpun_testkit::shell::{self, is_root, on_path};
use gpun_testkit::wait::wait_until;
use xtask::clients::PYTHON;
use xtask::commands::{build, setup};
use xtask::context::Context;
use xtask::rocksdb::Archive;

const LAB_JOURNEY: &str = "a lab starts with three commands, joins a campus, and borrows from its desks";

#[derive(Args)]
pub(crate) struct Options {
    /// Only the programs whose description contains this; `bench` for the measurements alone, `chain` for the chained GPU jobs,
    /// `project` for a project in a conda environment, `training` for `--checkpoint=training`, `every page` for 20
    /// moves of a job that checks its memory, `fault` for moves during which something fails, `notebook` for JupyterLab
    /// behind a campus login, `main job` for students' programs that are drained and pass their time limit,
    /// `between machines` for programs that notice a move, `two labs` for sharded trainings, `large state` for the
    /// cost of saving a training of 2 GB, or of `--mib`,
    /// `front end` for SkyPilot, dstack and TorchX, `model server` for a language model that is called with a key,
    /// `own disks` for GROMACS, OpenMM and a training through a drain and a power cut,
    /// `students' scripts` for batch scripts that use conda, pixi, uv, Poetry and Lmod,
    /// `three commands` for a lab that starts alone and joins a campus,
    /// `as the owner` for a machine that lends what its own Slurm leaves idle,
    /// `other programs` for inference, evaluation and other people's trainings that move between unlike labs,
    /// `object store` for a depot in Garage or SeaweedFS that loses its controllers, and for moves over slow links,
    /// `unlike machines` for programs that start again, because no checkpoint fits another machine
    #[arg(default_value = "")]
    filter: String,
    /// The folder for the Python packages and the cluster
    #[arg(long, default_value = "/var/tmp/gpunion-survive")]
    dir: PathBuf,
    /// The cargo profile; the times mean something only with an optimised one
    #[arg(long, default_value = "soak")]
    profile: String,
    /// Build nothing, and use the programs in this folder, which may be of another version
    #[arg(long, value_name = "DIR", conflicts_with = "profile")]
    programs: Option<PathBuf>,
    #[command(flatten)]
    bench: bench::Selection,
}

/// The uid and gid of `nobody`, who runs the jobs.
const USER: u32 = 65534;

/// The file systems of the two machines between which jobs move.
const LAB_FILE_SYSTEMS: [FileSystem; 2] = [FileSystem::Ext4, FileSystem::Xfs];

/// The number of steps that a program must have printed before its node is drained.
const STEPS_BEFORE_DRAIN: usize = 5;

/// Each program's description, and the shell line that its user types. Every program writes to the file `out`. These
/// programs must continue after the drain.
const PROGRAMS: [(&str, &str); 19] = [
    ("PyTorch, DataLoader with 2 workers, batches of 19 MB", "batch python $REAL loader"),
    ("Lightning under `srun`, TensorBoard logs", "batch srun python $REAL lightning"),
    ("`torchrun`, 2 processes on one node", "batch torchrun --standalone --nproc-per-node 2 $REAL distributed"),
    (
        "keep-alive to a tracking server by `requests`",
        "timeout 120 python $REAL server & trap \"kill $!\" EXIT; until [ -s port ]; do sleep 1; done; batch python $REAL tracked",
    ),
    ("a job that listens on a port", "batch python $REAL listening"),
    ("joblib, 2 workers", "batch python $REAL parallel"),
    ("Dask `LocalCluster`", "batch python $REAL dask"),
    ("Optuna on SQLite in WAL mode", "batch python $REAL study"),
    ("HDF5 and `np.memmap`", "batch python $REAL arrays"),
    (
        "a script that is edited while it runs",
        "cp $REAL own.py; echo 'python own.py plain' > run.sh; \
         (until grep -qs step out; do sleep 0.1; done; sed -i '1a # note' own.py run.sh) & batch bash run.sh",
    ),
    ("numpy installed anew while it runs", "batch python $REAL reinstalled"),
    ("Node with `fs.watch` and `UV_USE_IO_URING=1`", "UV_USE_IO_URING=1 batch node -e \"'$NODE'\""),
    ("R with `mclapply`", "batch Rscript -e \"'$R'\""),
    ("Open MPI, `mpirun` on one node", "batch mpirun.openmpi --oversubscribe -n 2 python $REAL mpi"),
    (
        "Python in an image",
        "cp $REAL own.py; OPTIONS=\"--container-image=$IMAGE --container-mounts=$PWD:/work\" \
         batch /usr/bin/python3 /work/own.py plain",
    ),
    (
        "Python in a SIF file, with `--container-image`",
        "cp $REAL own.py; OPTIONS=\"--container-image=$SIF --container-mounts=$PWD:/work\" \
         batch /usr/bin/python3 /work/own.py plain",
    ),
    ("`srun python …` from a login shell", "srun --mem=1G python $REAL plain > out"),
    (
        "`srun --pty bash`",
        "(echo 'python $REAL plain; exit'; until grep -qs '^result' out; do sleep 1; done) \
         | script -qefc 'srun --mem=1G --pty bash --norc' /dev/null > out",
    ),
    ("`salloc`, then `srun`", "salloc --mem=1G srun python $REAL plain > out"),
];

/// The programs that cannot be saved, and so may start again after the drain.
const UNSAVABLE_PROGRAMS: [(&str, &str); 4] = [
    (
        "Apptainer with a SIF file",
        "cp $REAL own.py; PATH=$CONDA_BIN:$PATH batch apptainer -s exec --no-home $SIF /usr/bin/python3 own.py plain",
    ),
    (
        "Apptainer with `--containall --fakeroot`",
        "cp $REAL own.py; PATH=$CONDA_BIN:$PATH batch apptainer -s exec --containall --fakeroot \
         --ignore-fakeroot-command --bind $PWD:/work $SIF /usr/bin/python3 /work/own.py plain",
    ),
    (
        "rootless Podman",
        "cp $REAL own.py; batch podman --root /tmp/store --runroot /tmp/run --storage-driver vfs run --rm \
         --network=host --volume $PWD:/work docker-archive:$IMAGE /usr/bin/python3 /work/own.py plain",
    ),
    (
        "`torchrun` on two nodes",
        "OPTIONS=-N2 batch srun -u torchrun --nnodes 2 --rdzv-backend c10d --rdzv-endpoint localhost:29400 $REAL distributed",
    ),
];

/// Returns whether a program's shell line starts a container by itself.
fn starts_container(line: &str) -> bool {
    line.contains("apptainer") || line.contains("podman")
}

/// Defines the shell function `batch`, which submits its arguments as a job and waits for the job's end.
const BATCH_FUNCTION: &str = "batch() { sbatch --quiet --wait --mem=6G $OPTIONS -o out --wrap \"$*\"; }";

const NODE_PROGRAM: &str = r#"const fs = require("fs"); let n = 0; fs.writeFileSync("watched", "");
const next = () => setTimeout(() => fs.promises.appendFile("watched", "x"), 100);
const watcher = fs.watch("watched", () => {
  console.log("step", n++);
  if (n < 60) next(); else { watcher.close(); console.log("result", fs.statSync("watched").size); }
});
next();"#;

const R_PROGRAM: &str = r#"total <- 0; for (n in 0:59) { parts <- parallel::mclapply(1:2, function(i) { Sys.sleep(0.1); n * i }, mc.cores = 2); total <- total + sum(unlist(parts)); cat("step", n, "\n") }; cat("result", total, "\n")"#;

/// The script behind [`make_python_image`], which takes the same arguments.
const IMAGE_SCRIPT: &str = r#"set -e; scratch=$(mktemp -d "$1.XXXXXX"); trap 'rm -r "$scratch"' EXIT; cd "$scratch"
version=$(readlink /usr/bin/python3)
libraries=$(ldd /usr/bin/python3 /bin/sh /usr/lib/$version/lib-dynload/*.so | grep -o '/lib[^ :]*\.so[^ :]*' | grep -v python | sort -u)
tar -chf layer.tar --hard-dereference /usr/bin/python3 /bin/sh /usr/lib/$version $libraries 2> /dev/null
[ -z "$2" ] || tar -rhf layer.tar --hard-dereference -C "$2" .
printf '{"architecture":"%s","os":"linux","rootfs":{"type":"layers","diff_ids":["sha256:%.64s"]}}' \
    "$(dpkg --print-architecture)" "$(sha256sum layer.tar)" > config
config=$(sha256sum config | cut -c-64).json; mv config "$config"
echo '[{"Config":"'"$config"'","RepoTags":["python:3"],"Layers":["layer.tar"]}]' > manifest.json
tar -cf "$1" manifest.json "$config" layer.tar"#;

/// The libraries that every distribution's image has, and that the programs of conda and of PyTorch's wheels need.
const USUAL_LIBRARIES: [&str; 6] =
    ["libdl.so.2", "libgcc_s.so.1", "libpthread.so.0", "librt.so.1", "libstdc++.so.6", "libutil.so.1"];

/// The test cluster, with the folders of the Python packages, of Apptainer, of downloaded models and of the runs.
struct TestSite {
    cluster: Cluster,
    packages: PathBuf,
    apptainer: PathBuf,
    models: PathBuf,
    work: PathBuf,
}

pub(crate) fn run(context: &mut Context, options: &Options) -> Result<()> {
    ensure!(is_root(), "this starts containers and makes cgroups: run it as root, e.g. in `sudo -E bash`");
    let filter = options.filter.as_str();
    let selected: Vec<_> =
        PROGRAMS.iter().chain(&UNSAVABLE_PROGRAMS).filter(|(what, _)| what.contains(filter)).collect();
    let has_programs = !selected.is_empty();
    // The default filter is empty, and so selects everything.
    let has_bench = "bench".contains(filter);
    let has_chain = chain::DESCRIPTION.contains(filter);
    let has_project = project::DESCRIPTION.contains(filter);
    let notebook_rows = notebook::select(filter);
    let has_notebook = !notebook_rows.is_empty();
    let training_rows = training::select(filter);
    let has_training = !training_rows.is_empty();
    let uses_cluster = has_programs || has_training;
    let trials = proof::select(filter);
    let servers = servers::select(filter);
    let front_ends = front_ends::select(filter);
    let lab_rows = lab_training::select(filter);
    let has_labs = !lab_rows.is_empty();
    let has_model_server = model_server::DESCRIPTION.contains(filter);
    let uses_links = !front_ends.is_empty()
        || has_model_server
        || has_bench
        || has_labs
        || !trials.is_empty()
        || !servers.is_empty();
    let students = main_job::select(filter);
    let has_main_job = !students.is_empty();
    let science_rows = science::select(filter);
    let has_science = !science_rows.is_empty();
    let has_unlike = unlike::DESCRIPTION.contains(filter);
    let has_scripts = students_scripts::DESCRIPTION.contains(filter);
    let has_slurm = slurm_owner::DESCRIPTION.contains(filter);
    let has_journey = LAB_JOURNEY.contains(filter);
    let other_rows = other_programs::select(filter);
    let has_others = !other_rows.is_empty();
    let store_rows = object_store::select(filter);
    let has_store = !store_rows.is_empty();
    let has_scenario = has_slurm
        || has_store
        || has_others
        || has_journey
        || has_scripts
        || has_unlike
        || has_science
        || has_chain
        || has_main_job
        || has_project
        || has_notebook;
    ensure!(uses_cluster || uses_links || has_scenario, "no program has `{filter}` in its description");

    let dir = std::path::absolute(&options.dir)?;
    let programs = context.root.join("e2e/programs");
    let cluster = if let Some(folder) = &options.programs {
        let gpun = std::path::absolute(folder)?.join("gpun");
        ensure!(gpun.is_file(), "--programs: {} does not exist", gpun.display());
        Cluster { gpun, dir: dir.join("cluster") }
    } else {
        setup::for_tests(context, Archive::Quick)?;
        build::cluster(context, &options.profile, &dir.join("cluster"))?
    };
    setup::install_xfsprogs()?;
    let site = TestSite {
        cluster,
        packages: dir.join("packages"),
        apptainer: dir.join("apptainer"),
        models: dir.join("models"),
        work: dir.join("work"),
    };
    if uses_cluster || has_chain || has_main_job || has_labs || has_model_server || has_unlike || has_others {
        site.install_packages(&programs)?;
    }

    let mut result = Ok(());
    if uses_cluster {
        if has_programs {
            setup::install_real_programs()?;
        }
        site.prepare(&programs)?;
        if selected.iter().any(|(_, line)| starts_container(line) || line.contains("$SIF")) {
            containers::prepare(&site.apptainer, &site.work.join("python.tar"))?;
        }
        site.write_settings()?;
        let _disks = site.mount_node_disks()?;
        containers::start_cluster(&site.cluster, &["--cpus", "8", "--mem", "16000"])?;
        if has_programs {
            result = site.run_programs(filter);
        }
        if has_training {
            result = result.and(training::run(&site, &context.root, &training_rows));
        }
        site.cluster.down()?;
    }
    if uses_links {
        let move_site = linked_cluster::MoveSite::prepare(&site.cluster.gpun, &programs, &dir.join("moves"))?;
        if has_bench {
            result = result.and(bench::run(&move_site, &options.bench));
        }
        result = result.and(front_ends::run(&move_site, &front_ends, &programs, &dir.join("front-ends")));
        result = result.and(proof::run(&move_site, &trials));
        result = result.and(servers::run(&move_site, &servers, &programs, &dir.join("caddy")));
        if has_model_server {
            if options.programs.is_none() {
                build::everything(context, &options.profile)?;
            }
            result = result.and(model_server::run(&site, &move_site, &programs));
        }
        if has_labs {
            let labs = lab_training::LabSite { site: &site, moves: &move_site, repository: &context.root };
            result = result.and(labs.run(&lab_rows, &options.bench));
        }
    }
    if has_chain {
        result = result.and(chain::run(context, &site.cluster.gpun, &site.packages, &dir.join("chain")));
    }
    if has_slurm {
        result = result.and(slurm_owner::run(context, &site.cluster.gpun, &dir.join("slurm-owner")));
    }
    if has_main_job {
        result = result.and(main_job::run(context, &site, &students, &dir.join("main-job")));
    }
    if has_project {
        result = result.and(project::run(context, &site.cluster.gpun, &dir.join("conda"), &dir.join("project")));
    }
    if has_scripts {
        let (installation, run_dir) = (dir.join("students-home"), dir.join("students-scripts"));
        result = result.and(students_scripts::run(&site.cluster.gpun, &programs, &installation, &run_dir));
    }
    let conda = dir.join("science-conda");
    if has_unlike {
        result = result.and(unlike::run(context, &site, &conda, &dir.join("unlike")));
    }
    if has_others {
        result = result.and(other_programs::run(context, &site, &other_rows, &dir.join("others")));
    }
    if has_science {
        result = result.and(science::run(&site.cluster.gpun, &programs, &science_rows, &conda, &dir.join("science")));
    }
    if (has_notebook || has_journey || has_store) && options.programs.is_none() {
        build::everything(context, &options.profile)?;
    }
    if has_journey {
        println!("\n==> {LAB_JOURNEY}");
        let journey = site.cluster.gpun.with_file_name("gpun-lab-journey");
        result = result
            .and(shell::run(Command::new(context.root.join("e2e/sandbox")).current_dir(&context.root).arg(journey)));
    }
    result = result.and(object_store::run(context, &site.cluster.gpun, &store_rows));
    if has_notebook {
        result = result.and(notebook::run(context, &site.cluster.gpun, &notebook_rows));
    }
    result
}

/// Makes a conda environment with these packages in `prefix`, unless one is there.
fn install_from_conda_forge(prefix: &Path, packages: &[&str]) -> Result<()> {
    if prefix.join("conda-meta/history").is_file() {
        return Ok(());
    }
    ensure!(on_path("micromamba"), "{} must come from conda-forge: put micromamba on the PATH", packages.join(", "));
    let create = ["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"];
    shell::run(Command::new("micromamba").args(create).arg(prefix).args(packages))
}

/// Writes an image of the system's Python, as `docker save` would. The folder `additions` is merged into the image's
/// root, with links followed.
fn make_python_image(image: &Path, additions: Option<&Path>) -> Result<()> {
    shell::run(Command::new("sh").args(["-c", IMAGE_SCRIPT, "sh"]).arg(image).args(additions))
}

/// Puts links to the [`USUAL_LIBRARIES`] into a folder of additions for [`make_python_image`].
fn link_usual_libraries(additions: &Path) -> Result<()> {
    link_libraries(additions, USUAL_LIBRARIES.into())
}

fn link_libraries(additions: &Path, names: BTreeSet<&str>) -> Result<()> {
    let system_libraries = PathBuf::from(format!("/lib/{}-linux-gnu", std::env::consts::ARCH));
    let libraries = additions.join(system_libraries.strip_prefix("/")?);
    fs::create_dir_all(&libraries)?;
    for name in names {
        symlink(system_libraries.join(name), libraries.join(name))?;
    }
    Ok(())
}

impl TestSite {
    fn install_packages(&self, programs: &Path) -> Result<()> {
        println!("\n==> Python packages in {} (7 GB the first time)", self.packages.display());
        if !self.packages.join("bin/pip").is_file() {
            shell::run(Command::new(PYTHON).args(["-m", "venv"]).arg(&self.packages))?;
        }
        let pip = ["install", "--quiet", "--disable-pip-version-check", "--no-input", "--requirement"];
        shell::run(Command::new(self.packages.join("bin/pip")).args(pip).arg(programs.join("requirements.txt")))
    }

    /// Returns the folder from which Python imports the packages.
    fn import_folder(&self) -> Result<PathBuf> {
        let print_folder = "import site; print(site.getsitepackages()[0])";
        Ok(shell::read(Command::new(self.packages.join("bin/python")).args(["-c", print_folder]))?.trim().into())
    }

    /// Empties the cluster's folder and the work folder, and puts the program and the image there.
    fn prepare(&self, programs: &Path) -> Result<()> {
        for folder in [&self.cluster.dir, &self.work] {
            remove_with_disks(folder)?;
            fs::create_dir_all(folder)?;
        }
        fs::create_dir_all(&self.models)?;
        chown(&self.models, Some(USER), Some(USER))?;
        fs::copy(programs.join("real.py"), self.work.join("real.py"))?;
        make_python_image(&self.work.join("python.tar"), None)
    }

    /// Writes the nodes' settings. Apptainer's folder exists only once a program has needed it.
    fn write_settings(&self) -> Result<()> {
        let mut writable = vec![&self.packages, &self.apptainer, &self.models, &self.work];
        writable.retain(|folder| folder.is_dir());
        fs::write(self.cluster.dir.join("gpund.toml"), format!("writable = {writable:?}\n"))?;
        Ok(())
    }

    /// Gives each node's folder a disk. The nodes share the vault and the work folder.
    fn mount_node_disks(&self) -> Result<Vec<OwnDisk>> {
        let folders = ["nodes/n1", "nodes/n2"].map(|folder| self.cluster.dir.join(folder));
        folders.iter().zip(LAB_FILE_SYSTEMS).map(|(folder, file_system)| OwnDisk::mount(folder, file_system)).collect()
    }

    /// Starts a shell line as the jobs' user, in a new folder called `name`.
    fn start(&self, name: &str, line: &str) -> Result<ProgramRun> {
        self.start_with(name, line, &[])
    }

    /// Starts a shell line like [`Self::start`], with further environment variables.
    fn start_with(&self, name: &str, line: &str, variables: &[(OsString, OsString)]) -> Result<ProgramRun> {
        let folder = self.work.join(name);
        fs::create_dir(&folder)?;
        chown(&folder, Some(USER), Some(USER))?;
        let log = File::create(folder.join("log"))?;
        let path = format!("{}/bin:{}/bin:/usr/bin:/bin", self.cluster.dir.display(), self.packages.display());
        let mut shell = Command::new("bash");
        shell.args(["-c", &format!("{BATCH_FUNCTION}; {line}")]).current_dir(&folder).uid(USER).gid(USER).env_clear();
        shell.envs([
            ("PATH", path.as_str()),
            ("SHELL", "/bin/sh"),
            ("USER", "nobody"),
            ("NODE", NODE_PROGRAM),
            ("R", R_PROGRAM),
        ]);
        shell.env("GPUN_DIR", &self.cluster.dir).env("HOME", &folder).env("OMP_NUM_THREADS", "1");
        shell.env("REAL", self.work.join("real.py")).env("IMAGE", self.work.join("python.tar"));
        shell.env("SIF", self.work.join("python.sif")).env("CONDA_BIN", self.apptainer.join("bin"));
        shell.envs(variables.iter().cloned());
        Ok(ProgramRun { shell: shell.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?, folder })
    }

    /// Drains `n1`, on which every job starts, and then resumes it.
    fn drain(&self) -> Result<DrainReport> {
        self.drain_node("n1")
    }

    /// Drains a node, and then resumes it.
    fn drain_node(&self, node: &str) -> Result<DrainReport> {
        let report = DrainReport::of(&mut self.cluster.command(&["gpun", "drain", "--now", "--node", node])?)?;
        shell::read(&mut self.cluster.command(&["gpun", "resume", "--node", node])?)?;
        Ok(report)
    }

    /// Checks that `gpun why` warns of the container that the only job runs.
    fn check_container_warning(&self) -> Result<()> {
        let job = shell::read(&mut self.cluster.command(&["squeue", "--noheader", "--states=R", "--format=%i"])?)?;
        let said = self.cluster.run_gpun(&["why", job.trim()])?;
        ensure!(said.contains("It runs a container of its own"), "gpun why does not warn of the container: {said}");
        Ok(())
    }

    /// Tests the programs whose description contains `filter`, prints a table, and fails unless all survived.
    fn run_programs(&self, filter: &str) -> Result<()> {
        println!(
            "\n| program | through a drain | final result | free after | owner is told the truth |\n| --- | --- | --- | --- | --- |"
        );
        let mut lost = Vec::new();
        for (number, (description, line)) in PROGRAMS.iter().chain(&UNSAVABLE_PROGRAMS).enumerate() {
            if !description.contains(filter) {
                continue;
            }
            let Some(expected) = self.start(&format!("{number}-undisturbed"), line)?.finish()? else {
                bail!("{description} fails by itself: see {}", self.work.display());
            };

            let mut run = self.start(&format!("{number}-drained"), line)?;
            run.wait_for_steps()?;
            if starts_container(line) {
                self.check_container_warning()?;
            }
            let DrainReport { printed, free_s } = self.drain()?;
            let actual = run.finish()?;
            let outcome = if actual.is_none() {
                DrainOutcome::Fails
            } else if run.output().contains("starts again") {
                DrainOutcome::StartsAgain
            } else {
                DrainOutcome::Continues
            };

            let is_same = actual == Some(expected);
            let is_reported =
                printed.contains(outcome.drain_phrase()) || printed.contains("is waiting for another node");
            let result = if is_same { "the same" } else { "differs" };
            let truth = if is_reported { "yes" } else { "no" };
            println!("| {description} | {} | {result} | {free_s:.1} s | {truth} |", outcome.label());

            let may_start_again = number >= PROGRAMS.len();
            let has_survived = is_same && is_reported && (outcome == DrainOutcome::Continues || may_start_again);
            if !has_survived {
                lost.push(format!("{number}-drained: {printed}"));
            }
        }
        ensure!(lost.is_empty(), "not all survived; their folders are in {}:\n{}", self.work.display(), lost.concat());
        Ok(())
    }
}

/// A drain as the machine's owner sees it.
struct DrainReport {
    /// The output of `gpun drain`.
    printed: String,
    /// Seconds until it said that the machine is free.
    free_s: f64,
}

impl DrainReport {
    /// Runs `gpun drain` to its end.
    fn of(drain: &mut Command) -> Result<Self> {
        let started = Instant::now();
        let mut drain = drain.stdout(Stdio::piped()).spawn()?;
        let mut printed = String::new();
        let mut free_s = None;
        for line in BufReader::new(drain.stdout.take().context("its output is a pipe")?).lines() {
            let line = line?;
            // The line begins with the node's name. One about its GPUs may come earlier.
            if free_s.is_none() && line.split_once(' ').is_some_and(|(_, rest)| rest.starts_with("is yours")) {
                free_s = Some(started.elapsed().as_secs_f64());
            }
            printed += &line;
            printed.push('\n');
        }
        ensure!(drain.wait()?.success(), "gpun drain has failed: {printed}");
        let free_s = free_s.with_context(|| format!("gpun drain did not say that the machine is free: {printed}"))?;
        Ok(Self { printed, free_s })
    }
}

/// The effect of a drain on a program.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DrainOutcome {
    Continues,
    StartsAgain,
    Fails,
}

impl DrainOutcome {
    fn label(self) -> &'static str {
        match self {
            Self::Continues => "continues",
            Self::StartsAgain => "starts again",
            Self::Fails => "fails",
        }
    }

    /// Returns the words with which `gpun drain` reports this outcome.
    fn drain_phrase(self) -> &'static str {
        match self {
            Self::Continues => "continues on",
            Self::StartsAgain => "starts again",
            Self::Fails => "has ended",
        }
    }
}

/// A running shell line, and the folder that it writes to.
struct ProgramRun {
    shell: Child,
    folder: PathBuf,
}

impl ProgramRun {
    fn output(&self) -> String {
        self.read("out")
    }

    /// Returns the text of a file in the run's folder. A missing file counts as empty.
    fn read(&self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.folder.join(name)).unwrap_or_default()).into_owned()
    }

    fn wait_for_steps(&mut self) -> Result<()> {
        self.wait_for_output(|output| output.matches("step ").count() >= STEPS_BEFORE_DRAIN)
    }

    /// Waits until the output of the program, which must keep running, satisfies `is_far_enough`.
    fn wait_for_output(&mut self, is_far_enough: impl Fn(&str) -> bool) -> Result<()> {
        wait_until(&format!("{} takes steps", self.folder.display()), || {
            ensure!(self.shell.try_wait()?.is_none(), "{} has ended early", self.folder.display());
            Ok(is_far_enough(&self.output()).then_some(()))
        })
    }

    /// Waits for the end, and returns the `step` and `result` lines. Returns `None` if the program failed or printed no
    /// result.
    fn finish(&mut self) -> Result<Option<Vec<String>>> {
        let status = wait_until(&format!("{} ends", self.folder.display()), || Ok(self.shell.try_wait()?))?;
        let output = self.output();
        if !status.success() || !output.contains("result ") {
            return Ok(None);
        }
        // A program that runs in a terminal ends its lines with a carriage return too.
        let lines = output.split(['\r', '\n']).filter(|line| line.starts_with("step ") || line.starts_with("result "));
        Ok(Some(lines.map(str::to_owned).collect()))
    }
}
