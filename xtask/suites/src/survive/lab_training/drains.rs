//! Drains a training twice, and compares its losses and weights with those of a run that is not saved.

use std::fs;

use anyhow::{Result, ensure};
use gpun_testkit::shell;

use super::super::linked_cluster::LinkedCluster;
use super::super::machine::Machine;
use super::super::training::{WITHOUT_MEMORY_CHECKPOINT, numbers_after, saved_step};
use super::LabSite;
use super::job::LabJob;

const STEPS_BETWEEN_DRAINS: usize = 3;

/// How much a loss may differ once the number of ranks has changed, which changes the order of additions.
const LOSS_TOLERANCE: f64 = 1e-4;

const LORA_MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";

const DOWNLOAD_PROGRAM: &str = "import sys, transformers as t
t.AutoTokenizer.from_pretrained(sys.argv[1]); t.AutoModelForCausalLM.from_pretrained(sys.argv[1])";

/// Runs `$PROGRAM` with one rank on each node. On the first node, `MASTER_ADDR` resolves to 127.0.1.1.
const TORCHRUN_SCRIPT: &str = r#"export MASTER_ADDR=$(hostname) NNODES=$SLURM_NNODES
getent ahostsv4 $MASTER_ADDR | grep -q '^127\.0\.1\.1 '
srun sh -c "exec torchrun --nnodes $NNODES --nproc-per-node 1 --node-rank \$SLURM_NODEID \
    --master-addr $MASTER_ADDR training/$PROGRAM $NAME""#;

const LORA_SCRIPT: &str = r#"mkdir -p data
for n in $(seq 16); do echo "{\"text\": \"The square of $n is $((n * n)).\"}"; done > data/train.jsonl
PYTHONUNBUFFERED=1 trl sft --model_name_or_path $MODEL --dataset_name data --output_dir $NAME \
    --use_peft --lora_r 4 --lora_dropout 0.1 --learning_rate 1e-3 --max_steps 24 --per_device_train_batch_size 1 \
    --use_cpu --bf16 false --dtype float32 --logging_steps 1 --save_strategy no --report_to none --disable_tqdm true \
    | sed -u "s/^{'loss': '\?\([^,']*\).*/step \1/"
weights=$(sha256sum < $NAME/adapter_model.safetensors)
echo result $weights"#;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Training {
    /// A program with its arguments.
    TwoRanks(&'static str),
    /// Trainer with FSDP2 under `-N 1-2`.
    RangeOfNodes,
    /// One process, which moves to the other lab and back.
    Lora,
}

impl Training {
    /// Returns what the table says of the training.
    pub(super) fn check(self, site: &LabSite, cluster: &LinkedCluster) -> Result<String> {
        if self == Self::Lora {
            shell::output(site.python().args(["-c", DOWNLOAD_PROGRAM, LORA_MODEL]))?;
        }
        cluster.wait_until_labs_are_idle()?;
        let undisturbed = self.submit(site, cluster, "--checkpoint=none")?;
        let expected = undisturbed.finish()?;

        let slow = cluster.work_folder().join("slow");
        fs::write(&slow, "")?;
        let job = self.submit(site, cluster, WITHOUT_MEMORY_CHECKPOINT)?;
        let saved = self.drain_twice(cluster, &job)?;
        fs::remove_file(slow)?;
        let result = job.finish()?;

        let resumed = job.resumed_steps();
        ensure!(resumed == saved, "the drains name the steps {saved:?}, and standard error {resumed:?}");
        let resumes = format!("resumes at step {} and {}", saved[0], saved[1]);
        let difference = largest_difference(&job.values(), &undisturbed.values())?;
        if self == Self::RangeOfNodes {
            let ranks = numbers_after(&job.output(), "begins with ranks: ");
            ensure!(ranks == [2, 1, 2], "its attempts had {ranks:?} ranks");
            ensure!(difference <= LOSS_TOLERANCE, "a loss differs by {difference:.1e}");
            return Ok(format!("the losses differ by at most {difference:.1e}; {resumes}"));
        }
        ensure!(result == expected, "the weights differ, and a loss by {difference:.1e}");
        ensure!(difference == 0.0, "a loss differs by {difference:.1e}");
        Ok(format!("the same losses and weights; {resumes}"))
    }

    fn submit<'a>(self, site: &LabSite, cluster: &'a LinkedCluster, checkpoint: &str) -> Result<LabJob<'a>> {
        let (nodes, commands) = match self {
            Self::TwoRanks(program) => ("-N2", format!("PROGRAM='{program}'\n{TORCHRUN_SCRIPT}")),
            Self::RangeOfNodes => {
                ("-N1-2", format!("PROGRAM='sharded_trainer_job.py --dropout=0 fsdp2'\n{TORCHRUN_SCRIPT}"))
            }
            Self::Lora => ("-N1", format!("MODEL={LORA_MODEL}\n{LORA_SCRIPT}")),
        };
        let script = format!(
            "export PATH={:?}:$PATH HF_HUB_CACHE={:?} HF_HUB_OFFLINE=1 HOME=/tmp\n\
             NAME=run-$(hostname)-$(date +%F-%T)\n{commands}",
            site.site.packages.join("bin"),
            site.site.models,
        );
        LabJob::submit(cluster, &[nodes, "--mem=6G", checkpoint], &script)
    }

    /// Drains the job's first lab and then the other, and returns the steps that were saved.
    fn drain_twice(self, cluster: &LinkedCluster, job: &LabJob) -> Result<[usize; 2]> {
        job.wait_for_steps(|losses| losses.len() >= STEPS_BETWEEN_DRAINS)?;
        let first = job.first_lab()?;
        let second = cluster.other_lab(first);
        let first_step = saved_step(&cluster.drain(first)?.printed)?;
        let mut drained = vec![second];
        match self {
            Self::TwoRanks(_) => resume(cluster, job, &[first])?,
            Self::RangeOfNodes | Self::Lora => drained.push(first),
        }
        job.wait_for_steps(|losses| losses.len() >= first_step + STEPS_BETWEEN_DRAINS)?;
        let second_step = saved_step(&cluster.drain(second)?.printed)?;
        resume(cluster, job, &drained)?;
        Ok([first_step, second_step])
    }
}

/// Lends the labs again. The job is held meanwhile, so that it finds them all free.
fn resume(cluster: &LinkedCluster, job: &LabJob, labs: &[&Machine]) -> Result<()> {
    cluster.run_at_home(&["scontrol", "hold", &job.id])?;
    for lab in labs {
        cluster.run_gpun(lab, &["resume"])?;
    }
    cluster.wait_until_labs_are_idle()?;
    cluster.run_at_home(&["scontrol", "release", &job.id]).map(drop)
}

fn largest_difference(losses: &[f64], expected: &[f64]) -> Result<f64> {
    ensure!(losses.len() == expected.len(), "it has taken {} steps instead of {}", losses.len(), expected.len());
    ensure!(losses.iter().chain(expected).all(|loss| loss.is_finite()), "not all losses are finite");
    Ok(losses.iter().zip(expected).map(|(loss, other)| (loss - other).abs()).fold(0.0, f64::max))
}
