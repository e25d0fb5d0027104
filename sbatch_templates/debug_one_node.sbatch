#!/bin/bash
# Debugging on one node: two replicas as local processes, without job steps.
# Use it to test a script, and to inject failures with `slurm-ft inject`, before you request many nodes.
# Without Slurm, use `slurm-ft submit --cluster local`.
#SBATCH --job-name=debug_one_node
#SBATCH --nodes=1
#SBATCH --time=0:15:00
#SBATCH --ntasks-per-node=1            # slurm-ft starts the ranks itself
#SBATCH --no-kill                      # keep the job running when a node fails
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR2@120            # warn slurm-ft 120 s before the time limit, to save a checkpoint
# SLURM_FT --cluster=local --replicas=2 --min-replicas=1

exec slurm-ft run -- python train.py "$@"
