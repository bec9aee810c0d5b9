#!/bin/sh
#SBATCH --job-name=first --output=train.out --gres=gpu:1 --mem=500M --time=1
#GPUN --workspace=sync --data=~/datasets/celsius
#GPUN --checkpoint=best,total=1h
.venv/bin/python convert.py
