#!/bin/bash
#SBATCH -J timm --mem=4G -t 20
set -euo pipefail
cd "$(git rev-parse --show-toplevel)"

export OMP_NUM_THREADS=1
DATA_DIR="$HOME/datasets/images"

pixi run train --data-dir "$DATA_DIR" --val-split val --model test_resnet --num-classes 2 --img-size 32 \
    --device cpu -b 8 -j 1 --epochs 2 --seed 1 --output output --experiment run
