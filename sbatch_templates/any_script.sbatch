#!/bin/bash
# Any training script: four replicas of one node each, with one rank per GPU.
# Submit it with `sbatch any_script.sbatch` or `slurm-ft submit any_script.sbatch`.
#SBATCH --job-name=any_script
#SBATCH --nodes=4
#SBATCH --gpus-per-node=8
#SBATCH --exclusive                    # all CPUs of each node; for part of a node, use --cpus-per-task
#SBATCH --time=8:00:00
#SBATCH --ntasks-per-node=1            # slurm-ft starts the ranks itself
#SBATCH --no-kill                      # keep the job running when a node fails
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR2@120            # warn slurm-ft 120 s before the time limit, to save a checkpoint
# SLURM_FT --replicas=4 --min-replicas=3

# module load rocm                     # load your modules and Python environment here
exec slurm-ft run -- python train.py "$@"
