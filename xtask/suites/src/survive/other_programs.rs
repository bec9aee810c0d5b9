//! Takes inference, evaluation and other people's trainings through two drains and their time limit, as sealed jobs on
//! labs that differ in processor, GPU model and driver. Their results are compared with those of runs at home.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::shell;
use xtask::context::Context;

use super::gpu_cluster::{GpuCluster, LabMachine};
use super::sealed_job::SealedJob;
use super::training::print_table;
use super::{TestSite, USER, unlike};

const DESCRIPTION: &str = "other programs";
const PROGRAMS_DIR: &str = "e2e/programs/others";

/// Names a folder with timm's `train.py` and diffusers' `train_unconditional.py`, which no package has.
const EXAMPLES_VARIABLE: &str = "EXAMPLE_SCRIPTS";

const STEPS_BEFORE_DISTURBANCE: usize = 6;

const DIRECTIVES: &str = "#!/bin/sh
#SBATCH --gres=gpu:1 --mem=4G --time=30 --constraint=torch&models
#GPUN --workspace=sync --checkpoint=best,total=2h
";

/// `OFFERS` is set only at home.
const SETUP: &str = "export MODELS=${OFFERS:-/offers}/models PYTHONPATH=$PYTHONPATH:$PWD:${OFFERS:-/offers}/torch
export OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 HF_HOME=/tmp/hf-$(id -u) YOLO_OFFLINE=1 KERAS_BACKEND=torch ACCELERATE_USE_CPU=1
python() { /usr/bin/python3 -u \"$@\"; }
";

pub(super) struct Row {
    description: &'static str,
    folder: &'static str,
    /// The file of [`EXAMPLES_VARIABLE`] that it runs.
    example: Option<&'static str>,
    line: &'static str,
    /// The steps of an undisturbed run, on all ranks.
    steps: usize,
    /// The most steps that all moves together may repeat.
    repeated_max: usize,
    /// The manual says why the weights may differ.
    may_differ: bool,
}

const MAP: Row = Row {
    description: "other programs: 200 prompts through SmolLM2 with sampling",
    folder: "prompts",
    example: None,
    line: "python programs.py prompts",
    steps: 100,
    repeated_max: STEPS_BEFORE_DISTURBANCE - 1,
    may_differ: false,
};

const TRAINING: Row = Row { repeated_max: 0, ..MAP };

static ROWS: [Row; 7] = [
    MAP,
    Row {
        description: "other programs: embeddings with two ranks",
        folder: "embeddings",
        line: "python -m torch.distributed.run --standalone --local-addr=127.0.0.1 --nproc-per-node=2 programs.py embeddings",
        steps: 200,
        repeated_max: 2 * MAP.repeated_max,
        ..MAP
    },
    Row {
        description: "other programs: lm-eval with `--use_cache`",
        folder: "lm-eval",
        line: "PACE_FORWARD=1 python -m lm_eval --model hf --model_args pretrained=$MODELS/distilgpt2 --device cpu \
               --include_path tasks --tasks sums --log_samples --output_path scores --use_cache cache",
        ..MAP
    },
    Row {
        description: "other programs: Keras with two folds",
        folder: "keras",
        line: "python programs.py folds",
        steps: 96,
        ..TRAINING
    },
    Row {
        description: "other programs: ultralytics",
        folder: "ultralytics",
        line: "python programs.py boxes",
        may_differ: true,
        ..TRAINING
    },
    Row {
        description: "other programs: timm's `train.py`",
        folder: "timm",
        example: Some("train.py"),
        line: "python -m gpunion train.py --data-dir classes --device cpu --model test_resnet --num-classes 2 \
               --img-size 32 -b 4 -j 1 --no-aug --model-ema --epochs 50 --checkpoint-hist 2 --experiment run --output runs",
        ..TRAINING
    },
    Row {
        description: "other programs: diffusers' `train_unconditional.py`",
        folder: "diffusers",
        example: Some("train_unconditional.py"),
        line: "python -m gpunion train_unconditional.py --train_data_dir images --model_config_name_or_path unet.json \
               --resolution 16 --train_batch_size 4 --num_epochs 50 --use_ema --lr_warmup_steps 5 --checkpointing_steps 7 \
               --checkpoints_total_limit 2 --eval_batch_size 1 --ddpm_num_inference_steps 2 --output_dir ddpm",
        ..TRAINING
    },
];

/// Returns the rows whose description contains `filter`, without those whose script is missing.
pub(super) fn select(filter: &str) -> Vec<&'static Row> {
    let mut rows: Vec<&Row> = ROWS.iter().filter(|row| row.description.contains(filter)).collect();
    if std::env::var_os(EXAMPLES_VARIABLE).is_none() {
        for row in rows.extract_if(.., |row| row.example.is_some()) {
            println!("{} is left out, because {EXAMPLES_VARIABLE} names no folder", row.description);
        }
    }
    rows
}

struct Scenario<'a> {
    site: &'a TestSite,
    repository: &'a Path,
    dir: &'a Path,
    cluster: &'a GpuCluster,
    image: &'a Path,
}

/// Runs the rows in a cluster of their own. `dir` is emptied first.
pub(super) fn run(context: &Context, site: &TestSite, rows: &[&Row], dir: &Path) -> Result<()> {
    println!("\n==> {DESCRIPTION}");
    let packages = site.import_folder()?;
    let (cluster, image) = unlike::prepare_cluster(context, site, dir, &libraries_of_opencv(&packages)?)?;
    let scenario = Scenario { site, repository: &context.root, dir, cluster: &cluster, image: &image };
    let models = site.models.with_extension("offered");
    shell::run(scenario.programs().arg("download").arg(&models))?;
    let offers = [("torch", packages.as_path()), ("models", models.as_path())];
    fs::create_dir(dir.join("offers"))?;
    for (name, folder) in offers {
        symlink(folder, dir.join("offers").join(name))?;
    }
    cluster.run(|| {
        cluster.labs.iter().try_for_each(|lab| cluster.offer(lab, &offers))?;
        print_table(rows.iter().map(|row| (row.description, *row)), dir, |row| {
            let summary = scenario.run_row(row);
            cluster.home.run_gpun(&["scancel", &format!("--user={USER}")])?;
            summary
        })?;
        cluster.check_driver_calls()
    })
}

/// ultralytics imports OpenCV, whose wheel needs the system's graphics libraries.
fn libraries_of_opencv(packages: &Path) -> Result<Vec<String>> {
    let listing = shell::read(Command::new("ldd").arg(packages.join("cv2/cv2.abi3.so")))?;
    let of_system = listing.lines().filter(|line| line.contains("=> /lib/"));
    Ok(of_system.filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect())
}

impl Scenario<'_> {
    fn programs(&self) -> Command {
        let mut python = Command::new(self.site.packages.join("bin/python"));
        python.arg("-B").arg(self.repository.join(PROGRAMS_DIR).join("programs.py"));
        python
    }

    fn create_project(&self, row: &Row, place: &str) -> Result<PathBuf> {
        let folder = self.dir.join(format!("{}-{place}", row.folder));
        fs::create_dir(&folder)?;
        fs::write(folder.join("job.sh"), format!("{DIRECTIVES}{SETUP}{}\n", row.line))?;
        fs::copy(self.repository.join(PROGRAMS_DIR).join("programs.py"), folder.join("programs.py"))?;
        fs::copy(self.repository.join(PROGRAMS_DIR).join("pace.py"), folder.join("sitecustomize.py"))?;
        if let Some((name, examples)) = row.example.zip(std::env::var_os(EXAMPLES_VARIABLE)) {
            fs::copy(Path::new(&examples).join(name), folder.join(name))
                .with_context(|| format!("{EXAMPLES_VARIABLE} names no folder with a {name}"))?;
        }
        shell::run(self.programs().arg("prepare").current_dir(&folder))?;
        shell::run(Command::new("chown").args(["-R", &format!("{USER}:{USER}")]).arg(&folder))?;
        Ok(folder)
    }

    fn run_row(&self, row: &Row) -> Result<String> {
        let at_home = self.create_project(row, "home")?;
        let log = File::create(at_home.join("log"))?;
        let mut script = Command::new("sh");
        script.arg("job.sh").current_dir(&at_home).env_clear().env("HOME", &at_home);
        script.env("OFFERS", self.dir.join("offers")).env("PYTHONPATH", self.repository.join("python"));
        let mut undisturbed =
            script.env("PYTHONDONTWRITEBYTECODE", "1").stdout(log.try_clone()?).stderr(log).spawn()?;
        let job = self.run_disturbed(row);
        ensure!(undisturbed.wait()?.success(), "it fails by itself: see {}", at_home.display());

        let job = job?;
        let repeated = step_count(&job).checked_sub(row.steps).context("it has left out steps")?;
        ensure!(repeated <= row.repeated_max, "job {} has repeated {repeated} steps", job.id);
        let printed = shell::read(self.programs().arg("compare").args([&at_home, &job.folder]))?;
        // ultralytics prints a greeting first.
        let result = printed.lines().last().unwrap_or_default();
        ensure!(row.may_differ || result == "equal", "{result}");
        Ok(format!("{result}; {repeated} of {} steps repeated", row.steps))
    }

    fn run_disturbed(&self, row: &Row) -> Result<SealedJob<'_>> {
        let labs = &self.cluster.labs;
        labs[0].lend()?;
        labs[1..].iter().try_for_each(LabMachine::take_back_quietly)?;
        let job = unlike::submit(self.cluster, &self.create_project(row, "job")?, self.image)?;
        for (restarts, (from, to)) in (1..).zip(labs.iter().zip(&labs[1..])) {
            wait_for_steps(&job)?;
            to.lend()?;
            from.take_back_quietly()?;
            job.wait_until("starts again", || job.output().matches(" starts again ").count() >= restarts)?;
        }
        wait_for_steps(&job)?;
        unlike::pass_limit(self.cluster, &job)?;
        job.wait_until_completed()?;
        Ok(job)
    }
}

fn step_count(job: &SealedJob) -> usize {
    job.output().matches("\nstep\n").count()
}

fn wait_for_steps(job: &SealedJob) -> Result<()> {
    let wanted = step_count(job) + STEPS_BEFORE_DISTURBANCE;
    job.wait_until("takes steps", || step_count(job) >= wanted)
}
