#!/bin/bash
#SBATCH --job-name=train
#SBATCH --ntasks=1
#SBATCH --mem=4G
set -e

module purge
module load pytorch/2.13

export OMP_NUM_THREADS=${SLURM_CPUS_PER_TASK:-1}
export TORCHINDUCTOR_CACHE_DIR=$HOME/.cache/inductor

srun python compiled_loop.py --lr "${LR:-0.01}" --data ~/datasets/points/train.csv > logs/train.log
