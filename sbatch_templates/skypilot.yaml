# A run on Slurm through SkyPilot: three replicas of one node each, and a spare node.
#
#   sky launch --cluster train skypilot.yaml           # allocates the nodes
#   sky exec --num-nodes 1 train skypilot.yaml         # trains on all of them
#   sky down train
#
# SkyPilot executes `run` in one job step, which ends if any of its nodes fails. `--num-nodes 1` limits it to one node.
name: train
num_nodes: 4
workdir: .
resources:
  infra: slurm
  accelerators: MI300X:8                 # as listed by `sky show-gpus --infra slurm`
config:
  slurm:
    sbatch_options:
      no-kill: true                      # keep the job running when a node fails
      time: "8:00:00"
envs:
  OUTPUT_DIR: slurm-ft/train             # on a shared file system; absolute, or relative to your real home directory
run: |
  [ "$SKYPILOT_NUM_NODES" = 1 ] || exit 0              # `sky launch` also runs this, on every node
  SLURM_JOB_NODELIST=$(squeue --noheader --jobs="$SLURM_JOB_ID" --format=%N)
  export SLURM_JOB_NODELIST
  # SkyPilot deletes its working directory and its $HOME when the job ends. Train in a copy that lasts, so that the run
  # folder and all that train.py writes to a relative path survive. The same OUTPUT_DIR resumes the run.
  set -e
  home=$(getent passwd "$(id -u)" | cut -d: -f6)
  [[ $OUTPUT_DIR = /* ]] || OUTPUT_DIR=${home:?}/${OUTPUT_DIR#"~/"}
  mkdir -p "$OUTPUT_DIR"
  cp -Ruf --preserve=mode,timestamps . "$OUTPUT_DIR"
  cd "$OUTPUT_DIR"
  exec slurm-ft run --run-dir run --no-requeue --replicas 3 --min-replicas 2 --spares 1 -- python train.py
