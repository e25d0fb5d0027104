#!/bin/sh
# A sample for slurm.conf: Prolog=PREFIX/share/slurm-ft/prolog.sh
#
# slurmd runs this as root on each node before a job's first step. It calls no Slurm command and finishes within 10 s.
# Use it only on exclusive nodes: on a shared node, other jobs keep GPUs busy.
#
#   refuse=no     log the problem and the command to drain the node, and let the job start
#   refuse=yes    also fail, so that Slurm drains the node and requeues the job
refuse=no
here=$(dirname -- "$(readlink -f -- "$0")")
slurm_ft=$here/../../bin/slurm-ft

say() { logger -t slurm-ft -- "$1"; }

gpus=$(printf '%s' "$SLURM_JOB_GPUS" | tr ',' '\n' | grep -c .)
faults=$(timeout -k 1 10 "$slurm_ft" check --node --gpus "$gpus" 2>&1) && exit 0

first=$(printf '%s\n' "$faults" | sed -n '1s/^ERROR: //p' | tr -d "'")
say "job $SLURM_JOB_ID: ${first:-the check failed or timed out}"
say "to drain: scontrol update NodeName=$SLURMD_NODENAME State=DRAIN Reason='slurm-ft: ${first:-check failed}'"
[ "$refuse" = no ]
