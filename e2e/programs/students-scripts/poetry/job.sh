#!/bin/sh
#SBATCH --mem=4G --time=20
set -e
export PATH="$HOME/.local/bin:$PATH"
export KERAS_BACKEND=jax OMP_NUM_THREADS=1

poetry install --no-interaction
poetry run python fit_keras.py ~/datasets/points/train.csv
