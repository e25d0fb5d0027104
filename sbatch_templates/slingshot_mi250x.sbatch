#!/bin/bash
# A Slingshot cluster with MI250X GPUs (eight dies per node), such as LUMI-G or Frontier.
# Uses the site profile lumi-g: see `slurm-ft config --profile lumi-g` and `slurm-ft docs settings`.
# The profile does not override variables that you or a module have set.
#SBATCH --job-name=slingshot_mi250x
#SBATCH --nodes=4
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=56             # the system reserves 8 of the 64 cores
#SBATCH --network=disable_rdzv_get,job_vni,single_node_vni   # enable alt_read and traffic between job steps
#SBATCH --time=8:00:00
#SBATCH --ntasks-per-node=1            # slurm-ft starts the ranks itself
#SBATCH --no-kill                      # keep the job running when a node fails
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR2@120            # warn slurm-ft 120 s before the time limit, to save a checkpoint
# SLURM_FT --spares=0

export SLURM_FT_SITE=${SLURM_FT_SITE:-lumi-g}
# module load rocm rccl-net-plugin     # RCCL's libfabric plugin; without it RCCL falls back to TCP
exec slurm-ft run -- python train.py "$@"
