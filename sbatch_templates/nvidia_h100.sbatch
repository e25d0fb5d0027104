#!/bin/bash
# An InfiniBand cluster with eight NVIDIA H100 GPUs per node.
# Uses the site profile h100-infiniband: see `slurm-ft config --profile h100-infiniband` and `slurm-ft docs settings`.
# The profile does not override variables that you or a module have set.
#SBATCH --job-name=nvidia_h100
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

export SLURM_FT_SITE=${SLURM_FT_SITE:-h100-infiniband}
# export NCCL_SOCKET_IFNAME=... NCCL_IB_HCA=...     # if your device names differ from the profile's
exec slurm-ft run -- python train.py "$@"
