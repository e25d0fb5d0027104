#!/bin/sh
# A sample for slurm.conf: Epilog=PREFIX/share/slurm-ft/epilog.sh
#
# slurmd runs this as root on each node after a job. It calls no Slurm command and finishes within 15 s. It kills the
# job's leftover processes, checks the node, and logs any problem with the command to drain the node. It always exits
# with 0, because Slurm drains a node whose epilog fails.
here=$(dirname -- "$(readlink -f -- "$0")")
slurm_ft=$here/../../bin/slurm-ft

say() { logger -t slurm-ft -- "$1"; }

# Find processes with this job and node in their environment. With proctrack/cgroup there are none.
for file in /proc/[0-9]*/environ; do
  pid=${file#/proc/}
  pid=${pid%/environ}
  facts=$(tr '\0' '\n' 2>/dev/null <"$file") || continue
  printf '%s\n' "$facts" | grep -qx "SLURM_JOB_ID=$SLURM_JOB_ID" || continue
  printf '%s\n' "$facts" | grep -qx "SLURMD_NODENAME=$SLURMD_NODENAME" || continue
  printf '%s\n' "$facts" | grep -q '^SLURM_STEP_ID=' || continue # skip prologs and epilogs, including this one
  say "job $SLURM_JOB_ID has left process $pid; killing it"
  kill -KILL "$pid"
done

faults=$(timeout -k 1 10 "$slurm_ft" check --node 2>&1) && exit 0
first=$(printf '%s\n' "$faults" | sed -n '1s/^ERROR: //p' | tr -d "'")
say "after job $SLURM_JOB_ID: ${first:-the check failed or timed out}"
say "to drain: scontrol update NodeName=$SLURMD_NODENAME State=DRAIN Reason='slurm-ft: ${first:-check failed}'"
exit 0
