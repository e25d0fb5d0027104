#!/bin/bash
# torchtitan with HSDP: each replica shards the model over two nodes, and replicas average gradients.
# When a replica fails, the others lose one training step.
#SBATCH --job-name=torchtitan_hsdp
#SBATCH --nodes=8
#SBATCH --gpus-per-node=8
#SBATCH --exclusive                    # all CPUs of each node; for part of a node, use --cpus-per-task
#SBATCH --mem=0                        # all of its memory; for part of a node, give a size such as 64G
#SBATCH --time=8:00:00
#SBATCH --ntasks-per-node=1            # slurm-ft starts the ranks itself
#SBATCH --no-kill                      # keep the job running when a node fails
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR2@120            # warn slurm-ft 120 s before the time limit, to save a checkpoint
# SLURM_FT --replicas=4 --nodes-per-replica=2 --min-replicas=3

exec slurm-ft run -- titan --mode per-step --steps 1000 "$@"
