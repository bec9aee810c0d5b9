#!/bin/bash
#SBATCH --job-name=count
#SBATCH --output=count-%j.out
#SBATCH --mem=64M
#SBATCH --time=10

# The number is only in this shell's memory. After `gpun drain --now` it counts on, on another node.
date >> "count-$SLURM_JOB_ID.starts"
number=0
while true; do
    echo "$((number += 1)) on $(squeue --noheader --jobs="$SLURM_JOB_ID" --format=%N)"
    sleep 0.5
done
