#!/usr/bin/env bash
#SBATCH --job-name=yolo
#SBATCH --mem=4G
set -e

export OMP_NUM_THREADS=1 YOLO_OFFLINE=true
echo "Job ${SLURM_JOB_ID:-none} on $(hostname)"

uv sync
uv run yolo classify train model=yolo11n-cls.yaml data="$HOME/datasets/images" pretrained=False \
    epochs=2 imgsz=32 batch=8 workers=0 device=cpu amp=False plots=False project="$PWD/runs" name=first

# The second column is the time.
cut -d, -f1,3- runs/first/results.csv > losses.csv
