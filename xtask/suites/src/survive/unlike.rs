//! Takes four sealed jobs through two drains and their time limit, on three labs between which no checkpoint fits.
//!
//! The labs differ in processor, GPU model and driver. Each job starts again at each drain, and the first three must
//! resume from their own saves. The fourth saves nothing, and goes back to its checkpoint when its first lab returns.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::shell;
use xtask::clients;
use xtask::context::Context;

use super::gpu_cluster::{GpuCluster, LabMachine, remove_earlier_run};
use super::sealed_job::SealedJob;
use super::training::PROGRAMS_DIR;
use super::{TestSite, USER, USUAL_LIBRARIES, install_from_conda_forge, link_libraries, make_python_image, science};

pub(super) const DESCRIPTION: &str = "unlike machines";

/// The longest time for which a job may wait beside an idle lab.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The first run must be this long for its checkpoint to be worth going back to after both drains.
const FIRST_RUN: Duration = Duration::from_secs(180);

const SCRIPT_HEAD: &str = "#!/bin/sh
#SBATCH --gres=gpu:1 --mem=2G --time=30 --constraint=torch&conda
#GPUN --workspace=sync --checkpoint=best,total=2h
export OMP_NUM_THREADS=1 PYTHONUNBUFFERED=1 PYTHONPATH=$PYTHONPATH:/offers/torch
";

struct Row {
    description: &'static str,
    folder: &'static str,
    line: &'static str,
    /// The words before the step at which a run begins.
    beginning: &'static str,
    /// The most steps that a new start may repeat. `None` means all.
    repeated_max: Option<u64>,
}

static ROWS: [Row; 4] = [
    Row {
        description: "GROMACS with `-cpi`, which saves every 15 minutes and on SIGTERM",
        folder: "gromacs",
        line: "/offers/conda/bin.SSE2/gmx mdrun -deffnm md -cpi -nt 1 -nsteps -1 -v -stepout 100",
        beginning: "continuing from step ",
        repeated_max: Some(0),
    },
    Row {
        description: "a PyTorch loop with its own `--resume`, which saves every 10 steps",
        folder: "loop",
        line: "[ -e last.pth ] && set -- --resume last.pth; /usr/bin/python3 unlike.py loop \"$@\"",
        beginning: "begins at ",
        repeated_max: Some(10),
    },
    Row {
        description: "Trainer",
        folder: "trainer",
        line: "/usr/bin/python3 unlike.py trainer",
        beginning: "begins at ",
        repeated_max: Some(0),
    },
    Row {
        description: "a program that saves nothing",
        folder: "unsaved",
        line: "/usr/bin/python3 unlike.py unsaved",
        beginning: "begins at ",
        repeated_max: None,
    },
];

/// Names a clone of timm's repository, because no package has its `train.py`.
const TIMM_VARIABLE: &str = "TIMM_REPOSITORY";

/// Takes the place of the second row if [`TIMM_VARIABLE`] is set.
static TIMM_ROW: Row = Row {
    description: "timm's `train.py` with `--resume`, which saves after each epoch of one step",
    folder: "timm",
    line: "[ -e run/last.pth.tar ] && set -- --resume run/last.pth.tar; /usr/bin/python3 unlike.py timm \"$@\"",
    beginning: "begins at ",
    repeated_max: Some(1),
};

fn rows() -> [&'static Row; 4] {
    let [gromacs, own_loop, trainer, unsaved] = &ROWS;
    [gromacs, if std::env::var_os(TIMM_VARIABLE).is_some() { &TIMM_ROW } else { own_loop }, trainer, unsaved]
}

/// Runs the scenario in a cluster of its own. `dir` is emptied first, and the environment is made in `conda` if it is missing.
pub(super) fn run(context: &Context, site: &TestSite, conda: &Path, dir: &Path) -> Result<()> {
    println!("\n==> {DESCRIPTION}");
    install_from_conda_forge(conda, &science::CONDA_PACKAGES)?;
    let (cluster, image) = prepare_cluster(context, site, dir, &[])?;
    let folders: Vec<PathBuf> =
        rows().iter().map(|row| create_project(&context.root, conda, dir, row)).collect::<Result<_>>()?;

    let result = cluster.run(|| {
        for lab in &cluster.labs {
            cluster.offer(lab, &[("torch", &site.import_folder()?), ("conda", conda)])?;
        }
        cluster.labs[1..].iter().try_for_each(LabMachine::take_back)?;
        let jobs: Vec<SealedJob> =
            folders.iter().map(|folder| submit(&cluster, folder, &image)).collect::<Result<_>>()?;
        disturb(&cluster, &jobs)?;
        cluster.check_driver_calls()
    });
    result.with_context(|| format!("not all hold; their folders and logs are in {}", dir.display()))
}

/// Empties `dir`, and returns the three labs and an image that also has these of the system's libraries.
pub(super) fn prepare_cluster(
    context: &Context,
    site: &TestSite,
    dir: &Path,
    libraries: &[String],
) -> Result<(GpuCluster, PathBuf)> {
    clients::prepare(context)?;
    remove_earlier_run(&site.cluster.gpun, dir)?;
    let cluster = GpuCluster::unlike(&site.cluster.gpun, dir, &context.root.join("e2e/gpu"))?;
    let (image_root, image) = (dir.join("image-root"), dir.join("python.tar"));
    link_libraries(&image_root, USUAL_LIBRARIES.into_iter().chain(libraries.iter().map(String::as_str)).collect())?;
    cluster.copy_world_into(&image_root)?;
    make_python_image(&image, Some(&image_root))?;
    Ok((cluster, image))
}

fn create_project(repository: &Path, conda: &Path, dir: &Path, row: &Row) -> Result<PathBuf> {
    let folder = dir.join(row.folder);
    fs::create_dir(&folder)?;
    fs::write(folder.join("job.sh"), format!("{SCRIPT_HEAD}{}\n", row.line))?;
    fs::copy(repository.join("e2e/programs/unlike.py"), folder.join("unlike.py"))?;
    fs::copy(repository.join(PROGRAMS_DIR).join("trainer_parts.py"), folder.join("trainer_parts.py"))?;
    if let Some(clone) = std::env::var_os(TIMM_VARIABLE).filter(|_| row.folder == TIMM_ROW.folder) {
        fs::copy(Path::new(&clone).join("train.py"), folder.join("train.py"))
            .with_context(|| format!("{TIMM_VARIABLE} names no folder with a train.py"))?;
    }
    if row.folder == "gromacs" {
        let mut prepare = Command::new(conda.join("bin/python"));
        prepare.arg(repository.join("e2e/programs/science.py")).args(["gromacs", "prepare"]).current_dir(&folder);
        shell::output(prepare.env("PATH", format!("{}/bin:/usr/bin:/bin", conda.display())))?;
    }
    shell::run(Command::new("chown").args(["-R", &format!("{USER}:{USER}")]).arg(&folder))?;
    Ok(folder)
}

pub(super) fn submit<'a>(cluster: &'a GpuCluster, folder: &Path, image: &Path) -> Result<SealedJob<'a>> {
    let mut sbatch = cluster.home.command(&["sbatch", "--parsable", "--container-image"])?;
    sbatch.arg(image).arg("job.sh").current_dir(folder).uid(USER).gid(USER).env_remove("HOME");
    SealedJob::submit(&cluster.home, &mut sbatch)
}

fn disturb(cluster: &GpuCluster, jobs: &[SealedJob]) -> Result<()> {
    let labs = &cluster.labs;
    let unsaved = &jobs[ROWS.len() - 1];
    jobs.iter().try_for_each(wait_for_steps)?;
    std::thread::sleep(FIRST_RUN);

    let mut longest_wait = Duration::ZERO;
    for (restarts, (from, to)) in (1..).zip(labs.iter().zip(&labs[1..])) {
        println!("==> a drain of {}", from.name);
        to.lend()?;
        from.take_back()?;
        let drained = Instant::now();
        for job in jobs {
            job.wait_until("gets a lab", || cluster.lab_of(&job.id).is_ok_and(|lab| lab.name == to.name))?;
        }
        longest_wait = longest_wait.max(drained.elapsed());
        for job in jobs {
            job.wait_until("starts again", || job.output().matches(" starts again ").count() >= restarts)?;
            wait_for_steps(job)?;
        }
    }
    ensure!(longest_wait <= WAIT_MAX, "a job has waited {longest_wait:?} beside an idle lab");

    println!("==> {} is lent again", labs[0].name);
    labs[0].lend()?;
    unsaved.wait_until("goes back", || unsaved.output().contains("its earlier, longer run"))?;
    wait_for_steps(unsaved)?;
    let step = numbers_after(&unsaved.output(), "step ").last().copied().unwrap_or(0);
    ensure!(step > FIRST_RUN.as_secs(), "job {} is at step {step}, and so not in its first run", unsaved.id);

    println!("==> the time limit");
    for job in jobs {
        pass_limit(cluster, job)?;
        wait_for_steps(job)?;
    }
    let mut results = Vec::new();
    for (row, job) in rows().iter().zip(jobs) {
        cluster.home.run_gpun(&["scancel", &job.id])?;
        gpun_testkit::wait::wait_until("a job ends", || Ok(job.has_ended()?.then_some(())))?;
        results.push(check_row(cluster, row, job)?);
    }
    println!("\n| program | result |\n| --- | --- |");
    for (row, result) in rows().iter().zip(results) {
        println!("| {} | {result} |", row.description);
    }
    println!("\nThe longest wait after a drain was {:.1} s.", longest_wait.as_secs_f64());
    Ok(())
}

/// Lowers a job's time limit until it has been passed once.
pub(super) fn pass_limit(cluster: &GpuCluster, job: &SealedJob) -> Result<()> {
    let set_limit = |limit: &str| {
        cluster.home.run_gpun(&["scontrol", "update", &format!("job={}", job.id), &format!("timelimit={limit}")])
    };
    set_limit("0:20")?;
    job.wait_until("passes its limit", || job.last_move().is_ok_and(|last| last.to_string().contains("time limit")))?;
    set_limit("30")?;
    job.wait_until("runs again", || cluster.lab_of(&job.id).is_ok())
}

/// Waits for the next steps, which are enough for one save of each program.
fn wait_for_steps(job: &SealedJob) -> Result<()> {
    let count = || numbers_after(&job.output(), "step ").len();
    let wanted = count() + 25;
    job.wait_until("takes steps", || count() >= wanted)
}

fn numbers_after(text: &str, words: &str) -> Vec<u64> {
    text.split(['\n', '\r']).filter_map(|line| first_number(line.strip_prefix(words)?)).collect()
}

fn first_number(text: &str) -> Option<u64> {
    text.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

/// Returns what the table says of a job that has ended.
fn check_row(cluster: &GpuCluster, row: &Row, job: &SealedJob) -> Result<String> {
    let output = job.output();
    let Some(repeated_max) = row.repeated_max else {
        let mut pull = cluster.home.command(&["gpun", "workspace", "pull", "--all", &job.id])?;
        shell::read(pull.current_dir(&job.folder).uid(USER).gid(USER))?;
        let found = shell::read(Command::new("find").arg(&job.folder).args([
            "-name",
            "result.txt",
            "-exec",
            "cat",
            "{}",
            "+",
        ]))?;
        let versions: std::collections::BTreeSet<&str> = found.lines().collect();
        ensure!(versions.len() == 3, "job {} has left {} of its three results", job.id, versions.len());
        return Ok("went back to its first run; the results of all three runs came home".to_owned());
    };
    let runs: Vec<&str> = output.split(" starts again ").collect();
    let mut repeated = Vec::new();
    for (before, after) in runs.iter().zip(&runs[1..]) {
        let reached = numbers_after(before, "step ").last().copied().context("a run has taken no step")?;
        let begun = after.split_once(row.beginning).and_then(|(_, rest)| first_number(rest)).unwrap_or(0);
        repeated.push(reached.saturating_sub(begun));
    }
    let has_resumed = repeated.len() >= 2 && repeated.iter().all(|steps| *steps <= repeated_max);
    ensure!(has_resumed, "job {} has repeated these numbers of steps: {repeated:?}", job.id);
    Ok(format!("steps repeated at each new start: {repeated:?}"))
}
