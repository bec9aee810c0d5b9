//! Runs a training as three sealed GPU jobs, chained by `afterok`. The first job is drained, and the second loses its
//! machine.
//!
//! Each job resumes from the `checkpoints/` of the one before, which `.gitignore` names. The jobs together must train
//! every epoch once, and the weights that arrive at home must equal those of a single undisturbed job.

use std::fs;
use std::ops::RangeInclusive;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::{Cluster, shell};
use xtask::clients;
use xtask::context::Context;

use super::gpu_cluster::{GpuCluster, remove_earlier_run};
use super::training_job::TrainingJob;
use super::{USER, make_python_image};

/// The text that the filter is matched against.
pub(super) const DESCRIPTION: &str = "PyTorch in a chain of three sealed GPU jobs";

const EPOCHS_PER_JOB: u32 = 20;

/// Slows a job to five seconds for each epoch until it has moved, so that it cannot end before it is disturbed.
const SLOW_UNTIL_MOVED: &str = "--pause=0.5";

const JOB_SCRIPT: &str =
    "#!/bin/sh\n#SBATCH --gres=gpu:1 --cpus-per-task=2 --mem=2G\n#GPUN --workspace=sync\npython3 train.py \"$@\"\n";

/// Runs the scenario in a cluster of its own. All its files are in `dir`, which is emptied first.
pub(super) fn run(context: &Context, gpun: &Path, packages: &Path, dir: &Path) -> Result<()> {
    println!("\n==> {DESCRIPTION}");
    // The doubles are compiled against NVIDIA's headers.
    clients::prepare(context)?;
    remove_earlier_run(gpun, dir)?;
    let programs = context.root.join("e2e/programs");
    let cluster = GpuCluster::prepare(gpun, dir, &context.root.join("e2e/gpu"))?;

    let image_root = dir.join("image-root");
    let image = dir.join("pytorch.tar");
    shell::run(Command::new(programs.join("stage-torch")).arg(packages).arg(&image_root))?;
    cluster.copy_world_into(&image_root)?;
    make_python_image(&image, Some(&image_root))?;

    let undisturbed = Project::create(&cluster.home, dir.join("undisturbed"), &programs, &image)?;
    let chained = Project::create(&cluster.home, dir.join("chained"), &programs, &image)?;
    let result = cluster.run(|| compare_runs(&cluster, &undisturbed, &chained));
    result.with_context(|| format!("the chain has failed; its output and logs are in {}", dir.display()))
}

fn compare_runs(cluster: &GpuCluster, undisturbed: &Project, chained: &Project) -> Result<()> {
    println!("==> the undisturbed run");
    undisturbed.submit(1..=3 * EPOCHS_PER_JOB, None, &[])?.wait_until_completed()?;

    println!("==> the chain");
    let first = chained.submit(1..=EPOCHS_PER_JOB, None, &[SLOW_UNTIL_MOVED])?;
    let second = chained.submit(EPOCHS_PER_JOB + 1..=2 * EPOCHS_PER_JOB, Some(&first), &[SLOW_UNTIL_MOVED])?;
    let third = chained.submit(2 * EPOCHS_PER_JOB + 1..=3 * EPOCHS_PER_JOB, Some(&second), &[])?;
    first.drain(cluster)?;
    let after_power_cut = cut_power(cluster, &second)?;
    third.wait_until_completed()?;

    cluster.check_driver_calls()?;
    ensure!(chained.weights()? == undisturbed.weights()?, "the weights differ from those of the undisturbed run");
    println!("\n| job of the chain | disturbance | outcome | epochs |\n| --- | --- | --- | --- |");
    println!("| first | a drain | continues | {:?} |", first.epochs);
    println!("| second | a power cut | {after_power_cut} | {:?} |", second.epochs);
    println!("| third | none | completes | {:?} |", third.epochs);
    println!("\nThe weights at home equal those of the undisturbed run, bit for bit.");
    Ok(())
}

/// Saves the job, lets it train further and cuts its machine's power. Checks that it completes, and returns how it
/// recovered.
fn cut_power(cluster: &GpuCluster, job: &TrainingJob) -> Result<&'static str> {
    job.wait_for_next_epoch()?;
    cluster.home.run_gpun(&["checkpoint", "--wait", job.id()])?;
    job.wait_for_next_epoch()?;
    let lab = cluster.lab_of(job.id())?;
    lab.power_off()?;
    job.wait_until_completed()?;
    lab.power_on()?;

    let last_move = job.sealed.last_move()?;
    if last_move["course"] == "starts_again" {
        return Ok("starts again");
    }
    ensure!(last_move["course"] == "goes_back", "job {} did not go back to its checkpoint: {last_move}", job.id());
    job.check_both_gpus_were_used()?;
    Ok("goes back to its checkpoint")
}

/// The user's folder with the training program, from which jobs are submitted.
struct Project<'a> {
    home: &'a Cluster,
    folder: PathBuf,
    image: &'a Path,
}

impl<'a> Project<'a> {
    fn create(home: &'a Cluster, folder: PathBuf, programs: &Path, image: &'a Path) -> Result<Self> {
        fs::create_dir(&folder)?;
        fs::copy(programs.join("train.py"), folder.join("train.py"))?;
        fs::write(folder.join("train.sh"), JOB_SCRIPT)?;
        fs::write(folder.join(".gitignore"), "checkpoints/\n")?;
        chown(&folder, Some(USER), Some(USER))?;
        Ok(Self { home, folder, image })
    }

    /// Submits a job that must train these epochs. The program receives only the last: the first follows from its
    /// checkpoint.
    fn submit(
        &self,
        epochs: RangeInclusive<u32>,
        after: Option<&TrainingJob>,
        program_options: &[&str],
    ) -> Result<TrainingJob<'a>> {
        let mut sbatch = self.home.command(&["sbatch", "--parsable"])?;
        sbatch.current_dir(&self.folder).uid(USER).gid(USER).env_remove("HOME");
        sbatch.arg("--container-image").arg(self.image);
        if let Some(earlier) = after {
            sbatch.arg(format!("--dependency=afterok:{}", earlier.id()));
        }
        sbatch.arg("train.sh").arg(format!("--epochs={}", epochs.end())).args(program_options);
        TrainingJob::submit(self.home, &mut sbatch, epochs)
    }

    /// Returns the bytes of the last checkpoint, which holds the weights and the optimiser's state.
    fn weights(&self) -> Result<Vec<u8>> {
        let path = self.folder.join("checkpoints/last.pt");
        fs::read(&path).with_context(|| format!("cannot read {}", path.display()))
    }
}
