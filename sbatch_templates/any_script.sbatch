#!/bin/bash
# Any training script: one model on four nodes, with one rank per GPU. A torchft program gets one replica per node.
# Submit it with `sbatch any_script.sbatch` or `slurm-ft submit any_script.sbatch`.
#SBATCH --job-name=any_script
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
# SLURM_FT --spares=0

# module load rocm                     # load your modules and Python environment here
exec slurm-ft run -- python train.py "$@"
