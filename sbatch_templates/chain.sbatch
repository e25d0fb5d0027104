#!/bin/bash
# Training beyond the time limit: four consecutive jobs that share one run folder.
# Each job resumes from the previous job's checkpoint. Once the run has finished, the remaining jobs exit immediately.
# Without a script, use `slurm-ft submit --chain 4 ... -- python train.py`.
#SBATCH --job-name=chain
#SBATCH --array=1-4%1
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
# SLURM_FT --run-dir=runs/chain --no-requeue

exec slurm-ft run -- python train.py "$@"
