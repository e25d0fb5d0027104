#!/bin/bash
# Data parallel training (DDP) with train_ddp.py: four replicas of one node each train one model.
# There is one rank per GPU. When a node fails, the other replicas take over its batches.
#SBATCH --job-name=train_ddp
#SBATCH --nodes=4
#SBATCH --gpus-per-node=8
#SBATCH --exclusive                    # all CPUs of each node; for part of a node, use --cpus-per-task
#SBATCH --mem=0                        # all of its memory; for part of a node, give a size such as 64G
#SBATCH --time=8:00:00
#SBATCH --ntasks-per-node=1            # slurm-ft starts the ranks itself
#SBATCH --no-kill                      # keep the job running when a node fails
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR2@120            # warn slurm-ft 120 s before the time limit, to save a checkpoint
# SLURM_FT --replicas=4 --min-replicas=3

# module load rocm                     # load your modules and Python environment here
exec slurm-ft run -- python train_ddp.py "$@"
