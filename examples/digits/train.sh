#!/bin/sh
#SBATCH --job-name=digits --gres=gpu:1 --cpus-per-task=2 --mem=2G --time=30
python digits.py "$@"
