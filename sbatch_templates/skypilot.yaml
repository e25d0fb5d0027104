# A run on Slurm through SkyPilot: three replicas of one node each, and a spare node.
#
#   sky launch --cluster train skypilot.yaml           # allocates the nodes
#   sky exec --num-nodes 1 train skypilot.yaml         # trains on all of them, or resumes
#   sky cancel train --all                             # the run saves and stops in the background
#   sky down train                                     # frees the nodes, without a save
#
# SkyPilot executes `run` in one job step, which ends if any of its nodes fails. `--num-nodes 1` limits it to one node.
# After the loss of any node, training goes on, but SkyPilot refuses `sky cancel`. Stop the run on the cluster then,
# with `slurm-ft stop OUTPUT_DIR/run`.
name: train
num_nodes: 4
workdir: .
resources:
  infra: slurm
  accelerators: MI300X:8                 # as listed by `sky gpus list --infra slurm`
config:
  slurm:
    sbatch_options:
      no-kill: true                      # keep the job running when a node fails
      time: "8:00:00"
      signal: URG@120                    # save and stop 120 s before the limit; USR2 would kill SkyPilot's processes
envs:
  OUTPUT_DIR: slurm-ft/train             # on a shared file system; absolute, or relative to your real home directory
run: |
  [ "$SKYPILOT_NUM_NODES" = 1 ] || exit 0              # `sky launch` also runs this, on every node
  set -e
  source /shared/env/bin/activate                      # your environment; SkyPilot has activated an empty one

  train() {
    exec slurm-ft run --name train --run-dir run --no-requeue --replicas 3 --min-replicas 2 --spares 1 -- python train.py
  }

  # SkyPilot deletes its working directory and its $HOME when the job ends. Train in a copy that lasts, so that the run
  # folder and all that train.py writes to a relative path survive. The same OUTPUT_DIR resumes the run.
  home=$(getent passwd "$(id -u)" | cut -d: -f6)
  [[ $OUTPUT_DIR = /* ]] || OUTPUT_DIR=${home:?}/${OUTPUT_DIR#"~/"}
  mkdir -p "$OUTPUT_DIR"
  cp -Ruf --preserve=mode,timestamps . "$OUTPUT_DIR"
  cd "$OUTPUT_DIR"
  echo "sky cancel saves and stops this run. After a lost node or a crash of this task, use: slurm-ft stop $PWD/run"

  # `sky cancel` kills this job step, which the run would survive as a crash. So the run gets its own job step on this
  # node, and is interrupted, as by Ctrl-C, when the process $1 of this job step is gone.
  train_until_cancelled() {
    export SLURM_JOB_NODELIST=$(squeue --noheader --jobs="$SLURM_JOB_ID" --format=%N)
    while sleep 1 && kill -0 $$; do
      kill -0 "$1" || { kill -INT $$; break; }
    done &>/dev/null &
    train
  }
  exec srun --job-name=train --overlap --nodes=1 --ntasks=1 --nodelist="$SLURMD_NODENAME" --mem=0 --mpi=none \
    --export=ALL --quiet bash -c "$(declare -f train train_until_cancelled); train_until_cancelled $$"
