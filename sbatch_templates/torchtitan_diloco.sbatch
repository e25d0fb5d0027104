#!/bin/bash
# torchtitan with DiLoCo: replicas train independently and synchronize every 20 training steps.
# When a replica fails, the others lose no work. Each replica has one node, and the fifth node is a spare.
#SBATCH --job-name=torchtitan_diloco
#SBATCH --nodes=5
#SBATCH --gpus-per-node=8
#SBATCH --exclusive                    # all CPUs of each node; for part of a node, use --cpus-per-task
#SBATCH --mem=0                        # all of its memory; for part of a node, give a size such as 64G
#SBATCH --time=8:00:00
#SBATCH --ntasks-per-node=1            # slurm-ft starts the ranks itself
#SBATCH --no-kill                      # keep the job running when a node fails
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR2@120            # warn slurm-ft 120 s before the time limit, to save a checkpoint
# SLURM_FT --replicas=4 --min-replicas=2 --spares=1

exec slurm-ft run -- titan --mode diloco --sync-steps 20 --steps 1000 "$@"
