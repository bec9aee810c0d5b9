#!/bin/bash
#SBATCH --job-name=eval
#SBATCH --mem=4G
#SBATCH --time=00:20:00
set -eo pipefail

# shellcheck source=/dev/null
source ~/miniforge3/etc/profile.d/conda.sh
conda activate eval

export HF_HOME=$HOME/hf_cache
export HF_HUB_OFFLINE=1 OMP_NUM_THREADS=1
MODEL=${MODEL:-distilbert/distilgpt2}

lm_eval --model hf --model_args "pretrained=$MODEL" --device cpu --batch_size 4 \
    --include_path tasks --tasks sums | tee scores.txt
