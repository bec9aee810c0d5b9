//! Runs two projects with their scripts unchanged, at home and on a lab's machine, in a conda environment with PyTorch.
//!
//! The first project has data behind a link, weights in `~/.cache` and a token, uses the double of a GPU, and is also
//! drained. The second is `examples/digits`. All runs of a project must give equal weights. The image has no PyTorch.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::shell;
use xtask::clients;
use xtask::context::Context;

use super::gpu_cluster::{GpuCluster, remove_earlier_run};
use super::training_job::TrainingJob;
use super::{USER, install_from_conda_forge, link_usual_libraries, make_python_image};

/// The text that the filter is matched against.
pub(super) const DESCRIPTION: &str = "PyTorch in a conda environment: a project on a lab's machine";

const CONDA_PACKAGES: [&str; 3] = ["python=3.12", "pytorch-cpu=2.13", "scikit-learn"];

/// The epochs that `project.py` trains.
const EPOCHS: u32 = 10;

/// The argument of each run of the example. The second continues the first.
const EXAMPLE_EPOCHS: [&str; 2] = ["--epochs=3", "--epochs=10"];

/// The seconds that `project.py` sleeps after each step until it has moved, so that it cannot end before its drain.
const SLOW_UNTIL_MOVED: &str = "0.5";
const NO_PAUSE: &str = "0";

const JOB_SCRIPT: &str = "#!/bin/sh\n#SBATCH --gres=gpu:1 --cpus-per-task=2 --mem=2G\npython project.py \"$@\"\n";

/// Runs the scenario in a cluster of its own. All its files are in `dir`, which is emptied first. The environment is
/// made in `conda` if it is missing.
pub(super) fn run(context: &Context, gpun: &Path, conda: &Path, dir: &Path) -> Result<()> {
    println!("\n==> {DESCRIPTION}");
    // The doubles are compiled against NVIDIA's headers.
    clients::prepare(context)?;
    install_from_conda_forge(conda, &CONDA_PACKAGES)?;
    remove_earlier_run(gpun, dir)?;
    let cluster = GpuCluster::prepare(gpun, dir, &context.root.join("e2e/gpu"))?;
    let student = Student { cluster: &cluster, home: dir.join("student"), conda, image: make_image(&cluster, dir)? };
    student.create_home(&context.root)?;

    let result = cluster.run(|| student.run_project().and_then(|()| student.run_example()));
    result.with_context(|| format!("a project has failed; its output and logs are in {}", dir.display()))
}

fn make_image(cluster: &GpuCluster, dir: &Path) -> Result<PathBuf> {
    let root = dir.join("image-root");
    link_usual_libraries(&root)?;
    cluster.copy_world_into(&root)?;
    let image = dir.join("base.tar");
    make_python_image(&image, Some(&root))?;
    Ok(image)
}

/// The user, with a home that holds both projects.
struct Student<'a> {
    cluster: &'a GpuCluster,
    home: PathBuf,
    conda: &'a Path,
    image: PathBuf,
}

impl Student<'_> {
    fn project(&self) -> PathBuf {
        self.home.join("project")
    }

    fn example(&self) -> PathBuf {
        self.home.join("digits")
    }

    fn create_home(&self, repository: &Path) -> Result<()> {
        let project = self.project();
        let data = self.home.join("datasets/feat");
        fs::create_dir_all(&project)?;
        fs::create_dir_all(&data)?;
        symlink(data, project.join("data"))?;
        for program in ["project.py", "train.py"] {
            fs::copy(repository.join("e2e/programs").join(program), project.join(program))?;
        }
        fs::write(project.join("train.sh"), JOB_SCRIPT)?;
        fs::write(project.join(".gitignore"), "checkpoints/\ndata\n")?;
        shell::run(Command::new("cp").arg("-R").arg(repository.join("examples/digits")).arg(self.example()))?;
        shell::run(Command::new("chown").args(["-R", &format!("{USER}:{USER}")]).arg(&self.home))?;

        shell::run(self.command(&project, "python").args(["project.py", "prepare"]))?;
        shell::run(self.command(&self.example(), "python").arg("fetch_data.py"))
    }

    /// Returns a command as the student's shell would run it in `folder`, with the environment active.
    fn command(&self, folder: &Path, program: &str) -> Command {
        let cluster_dir = &self.cluster.home.dir;
        let path = format!("{}/bin:{}/bin:/usr/bin:/bin", self.conda.display(), cluster_dir.display());
        let mut command = Command::new(program);
        command.current_dir(folder).uid(USER).gid(USER).env_clear();
        command.env("PATH", path).env("CONDA_PREFIX", self.conda).env("HOME", &self.home);
        command.env("GPUN_DIR", cluster_dir).env("HF_TOKEN", "a token").env("OMP_NUM_THREADS", "1");
        command
    }

    fn sbatch(&self, folder: &Path) -> Command {
        let mut sbatch = self.command(folder, "sbatch");
        sbatch.args(["--parsable", "--workspace=sync", "--env", "--container-image"]).arg(&self.image);
        sbatch
    }

    fn submit_project(&self, pause: &str) -> Result<TrainingJob<'_>> {
        let mut sbatch = self.sbatch(&self.project());
        sbatch.args(["--data=~/datasets/feat", "--data=~/.cache/huggingface", "--export=HF_TOKEN", "train.sh", pause]);
        TrainingJob::submit(&self.cluster.home, &mut sbatch, 1..=EPOCHS)
    }

    fn run_project(&self) -> Result<()> {
        let weights = self.project().join("checkpoints/last.pt");
        println!("==> at home");
        shell::read(self.command(&self.project(), "sh").args(["train.sh", NO_PAUSE]))?;
        let expected = take_file(&weights)?;

        println!("==> on a lab's machine");
        self.submit_project(NO_PAUSE)?.wait_until_completed()?;
        ensure!(take_file(&weights)? == expected, "the weights from the lab's machine differ from those at home");

        println!("==> through a drain");
        self.submit_project(SLOW_UNTIL_MOVED)?.drain(self.cluster)?;
        ensure!(take_file(&weights)? == expected, "the weights after a drain differ from those at home");
        self.cluster.check_driver_calls()?;
        println!("\nThe weights are equal bit for bit: at home, on a lab's machine, and after a drain.");
        Ok(())
    }

    fn run_example(&self) -> Result<()> {
        let weights = self.example().join("results/last.pt");
        println!("==> examples/digits at home");
        for epochs in EXAMPLE_EPOCHS {
            shell::read(self.command(&self.example(), "sh").args(["train.sh", epochs]))?;
        }
        let expected = take_file(&weights)?;

        println!("==> examples/digits on a lab's machine");
        for epochs in EXAMPLE_EPOCHS {
            let mut sbatch = self.sbatch(&self.example());
            sbatch.args(["--wait", "--output=out", "--data=~/datasets/digits", "--export=OMP_NUM_THREADS"]);
            shell::read(sbatch.args(["train.sh", epochs]))?;
        }
        let output = fs::read_to_string(self.example().join("out"))?;
        ensure!(output.contains("resuming after epoch 3"), "the second job has not continued the first:\n{output}");
        ensure!(take_file(&weights)? == expected, "the example's weights differ from those at home");
        println!("\nThe example's weights are equal bit for bit.");
        Ok(())
    }
}

/// Reads a file and removes it, so that the next run must write it again.
fn take_file(path: &Path) -> Result<Vec<u8>> {
    let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    fs::remove_file(path)?;
    Ok(bytes)
}
