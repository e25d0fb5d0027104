#!/bin/bash
# Llama 3 8B on 16 nodes of eight MI300 GPUs, with an RCCL failure every 180 s on average.
# This repeats the fault tolerance experiment of AMD and the PyTorch team: DiLoCo, synchronized every 20 training steps.
#
#   slurm-ft submit -- llama3_8b_faults.sbatch --tokenizer-path Llama-3.1-8B --dataset-path c4
#
# The figures (loss, active replicas, recovery times) are in report.html in the run folder. See `slurm-ft docs gpus`.
#SBATCH --job-name=llama3_8b_faults
#SBATCH --nodes=16
#SBATCH --gpus-per-node=8
#SBATCH --exclusive                    # all CPUs of each node
#SBATCH --mem=0                        # and all of its memory
#SBATCH --time=8:00:00
#SBATCH --ntasks-per-node=1            # slurm-ft starts the ranks itself
#SBATCH --no-kill                      # keep the job running when a node fails
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR2@120            # warn slurm-ft 120 s before the time limit, to save a checkpoint
# SLURM_FT --replicas=16 --min-replicas=8
# SLURM_FT --on-event='slurm-ft report "$SLURM_FT_RUN" --html "$SLURM_FT_RUN/report.html"'

export SLURM_FT_SITE=${SLURM_FT_SITE:-mi300x-infiniband}
# module load rocm                     # load your modules and Python environment here

# Each fault aborts one replica's RCCL communicators: it leaves, restarts and heals while the others train.
# FAULT_EVERY=30d gives the baseline without faults.
slurm-ft inject "$SLURM_JOB_ID" --wait 1800 --kind "${FAULT:-replica-abort}" --every "${FAULT_EVERY:-180s}" --for 24h --seed 1 &

# The config would profile all ranks every 100 steps. A restarted replica does so at other steps, and its peers would wait.
exec slurm-ft run -- titan --config llama3_8b --seq-len 8192 --mode diloco --sync-steps 20 --steps 1000 --seed 1 \
    --profiler.no-enable-profiling "$@"
