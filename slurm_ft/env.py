"""The environment variables that slurm-ft reads or sets.

Code uses the constants, and the docs are generated from `VARIABLES`, here and in settings/config.py, which has the
variables that override settings. This module does not read the environment.
"""

from __future__ import annotations

import re
from typing import NamedTuple

RUN = "SLURM_FT_RUN"
REPLICA = "SLURM_FT_REPLICA"
ATTEMPT = "SLURM_FT_ATTEMPT"
SUBMISSION = "SLURM_FT_SUBMISSION"
GIVEN_UP_STEP = "SLURM_FT_GIVEN_UP_STEP"
SEED = "SLURM_FT_SEED"
WORKDIR = "SLURM_FT_WORKDIR"
PINNED = "SLURM_FT_PINNED"
HOST = "SLURM_FT_HOST"
SOCKET = "SLURM_FT_SOCKET"
JOB = "SLURM_FT_JOB"
JOB_NAME = "SLURM_FT_JOB_NAME"
BOOTSTRAP = "SLURM_FT_BOOTSTRAP"
STEP = "SLURM_FT_STEP"
TASK = "SLURM_FT_TASK"
BASH_ENV = "SLURM_FT_BASH_ENV"
ATTACH = "SLURM_FT_ATTACH"
ZYGOTES = "SLURM_FT_ZYGOTES"
ZYGOTE = "SLURM_FT_ZYGOTE"
PORT_TAKEN = "SLURM_FT_PORT_TAKEN"
LAYOUT_CHECK = "SLURM_FT_LAYOUT_CHECK"
MIN_REPLICAS = "SLURM_FT_MIN_REPLICAS"
JOBS = "SLURM_FT_JOBS"
CONSTANT_BATCH = "SLURM_FT_CONSTANT_BATCH"
MAJORITY = "SLURM_FT_MAJORITY"
KEEPER = "SLURM_FT_KEEPER"
KEEPER_MODE = "SLURM_FT_KEEPER_MODE"
SAVES = "SLURM_FT_SAVES"
ADAPTERS = "SLURM_FT_ADAPTERS"
HOOKS = "SLURM_FT_HOOKS"
PRESET = "SLURM_FT_PRESET"
JIT_DIR = "SLURM_FT_JIT_DIR"
RUNS = "SLURM_FT_RUNS"
ADDRESS = "SLURM_FT_ADDRESS"
IN_POD = "SLURM_FT_IN_POD"
DEVCLUSTER = "SLURM_FT_DEVCLUSTER"
ROOT = "SLURM_FT_ROOT"
SITE = "SLURM_FT_SITE"
PARTITION = "SLURM_FT_PARTITION"
ACCOUNT = "SLURM_FT_ACCOUNT"
QOS = "SLURM_FT_QOS"
TIME = "SLURM_FT_TIME"
GPUS_PER_NODE = "SLURM_FT_GPUS_PER_NODE"
CPUS_PER_NODE = "SLURM_FT_CPUS_PER_NODE"
MEM = "SLURM_FT_MEM"
SPARES = "SLURM_FT_SPARES"
GPU_CPUS = "SLURM_FT_GPU_CPUS"
SCRATCH_ROOT = "SLURM_FT_SCRATCH_ROOT"
SCRATCH = "SLURM_FT_SCRATCH"
STAGE = "SLURM_FT_STAGE"
COPY = "SLURM_FT_COPY"
CHECK = "SLURM_FT_CHECK"
HURRY = "SLURM_FT_HURRY"
SECOND_TRY = "SLURM_FT_SECOND_TRY"
HEALTH_CHECK = "SLURM_FT_HEALTH_CHECK"
SPARE_CHECK = "SLURM_FT_SPARE_CHECK"
NODE_RECORDS = "SLURM_FT_NODE_RECORDS"
SHARE_RECORDS = "SLURM_FT_SHARE_RECORDS"
BAD_NODES = "SLURM_FT_BAD_NODES"
MAX_REQUEUES = "SLURM_FT_MAX_REQUEUES"
SAVE_EVERY = "SLURM_FT_SAVE_EVERY"
ON_EVENT = "SLURM_FT_ON_EVENT"
IMAGE = "SLURM_FT_IMAGE"
CONTAINER_RUNTIME = "SLURM_FT_CONTAINER_RUNTIME"
LINES = "SLURM_FT_LINES"
OPTIONS = "SLURM_FT_OPTIONS"
SIGNAL = "SLURM_FT_SIGNAL"
SIGNALS_ALL = "SLURM_FT_SIGNALS_ALL"
JOINED_JOB = "SLURM_FT_JOINED_JOB"
SRUN_MPI = "SLURM_FT_SRUN_MPI"
CHAIN = "SLURM_FT_CHAIN"
FIRST_JOB = "SLURM_FT_FIRST_JOB"
QUEUE_FOLDER = "SLURM_FT_QUEUE_FOLDER"
REPLENISHED_RUN = "SLURM_FT_REPLENISHED_RUN"
TRANSPORT_KEY = "SLURM_FT_TRANSPORT_KEY"
STATE_TRANSPORT = "SLURM_FT_STATE_TRANSPORT"
STATE_INTERFACE = "SLURM_FT_STATE_INTERFACE"
STATE_ADDRESS = "SLURM_FT_STATE_ADDRESS"
DEFAULT_GLOO = "SLURM_FT_DEFAULT_GLOO"
MESH = "SLURM_FT_MESH"
LOST_NODES = "SLURM_FT_LOST_NODES"
MESH_ID = "SLURM_FT_MESH_ID"
MESH_RANK = "SLURM_FT_MESH_RANK"
LOG_LEVEL = "SLURM_FT_LOG_LEVEL"
SAME_BATCHES = "SLURM_FT_SAME_BATCHES"

LIGHTHOUSE = "TORCHFT_LIGHTHOUSE"
REPLICA_GROUP_ID = "REPLICA_GROUP_ID"
NUM_REPLICA_GROUPS = "NUM_REPLICA_GROUPS"
ERROR_FILE = "TORCHELASTIC_ERROR_FILE"
TIMEOUTS = "SLURM_FT_TIMEOUTS"
QUORUM_RETRIES = "TORCHFT_QUORUM_RETRIES"
WANDB_ID = "WANDB_RUN_ID"
WANDB_RESUME = "WANDB_RESUME"
TENSORBOARD = "TENSORBOARD_LOGGING_DIR"

KEEPER_MODES = {
    "off": frozenset[str](),
    "live": frozenset({"live"}),
    "snapshot": frozenset({"snapshot"}),
    "both": frozenset({"live", "snapshot"}),
}
"""The values of `--keeper` and SLURM_FT_KEEPER_MODE, and the kinds of state that each one keeps."""

STATE_TRANSPORTS = re.compile(r"auto|tcp|fabric(:\S+)?")
STATE_TRANSPORT_HINT = "one of auto, tcp, fabric, or fabric:PROVIDER with a provider of libfabric"
"""The valid values of `--state-transport` and SLURM_FT_STATE_TRANSPORT."""

PROGRAM_DEFAULTS = {
    "PYTHONUNBUFFERED": "1",
    # With core files off, HIP 7 reports an ECC error in the same words as a bug of the program. With 0, ROCr prints the
    # cause and aborts the process.
    "HIP_SKIP_ABORT_ON_GPU_ERROR": "0",
    # That abort replaces a traceback, also in processes without our bootstrap, such as a rank's children.
    "PYTHONFAULTHANDLER": "1",
}
"""The defaults of every process that runs the user's code: ranks, a mesh's workers and Monarch's actors."""


class Variable(NamedTuple):
    """A documented variable. `set_by` selects its section in the docs (SET_BY in scripts/dev/make_docs)."""

    name: str
    set_by: str
    meaning: str


VARIABLES = (
    Variable(RUN, "agent", "the run folder, as an absolute path"),
    Variable(REPLICA, "agent", "the replica's index, from 0"),
    Variable(ATTEMPT, "agent", "the replica's attempt number: 1 at first, plus 1 for each restart"),
    Variable(SUBMISSION, "agent", "changes when you resubmit the run, but not in automatic restarts and requeues"),
    Variable(GIVEN_UP_STEP, "agent", "the training step of a state that keeps failing, and is not resumed again"),
    Variable(SEED, "agent", "the run's seed, from which the default seeds derive; `--env` repeats another run's"),
    Variable(WORKDIR, "agent", "the directory in which the run's command starts"),
    Variable(PINNED, "agent", "the folder with the copies of your files for restarts; empty with `--no-pin-files`"),
    Variable(HOST, "agent", "the node's name; identifies leftover processes, and is also set for health checks"),
    Variable(SOCKET, "agent", "the socket on which slurm_ft.train.report sends progress to the agent"),
    Variable(BOOTSTRAP, "agent", "attaches a Python that skips the hook: python -I $SLURM_FT_BOOTSTRAP x.py"),
    Variable(HOOKS, "launcher", "0 with `--no-hooks`"),
    Variable(ATTACH, "agent", "the rank that a wrapper's Python processes may be; unset it to run one unmodified"),
    Variable(ZYGOTES, "agent", "where a wrapper's Python process finds its zygote; unset it to import in that process"),
    Variable(ZYGOTE, "launcher", "the socket on which the zygote of a wrapper's Python process listens"),
    Variable(PORT_TAKEN, "agent", "the rendezvous port that a parent process uses, and which its ranks avoid"),
    Variable(LAYOUT_CHECK, "agent", "the reason for a layout that the ranks have yet to confirm, if any"),
    Variable(TASK, "agent", "connects a launcher such as torchrun to the agent; unset it to run one unmodified"),
    Variable(BASH_ENV, "agent", "your BASH_ENV, which slurm-ft's own startup file for wrapper scripts sources"),
    Variable(JOB, "agent", "the run's job ID, so the srun wrapper can detect jobs that a rank submits"),
    Variable(JOB_NAME, "launcher", "the original SLURM_JOB_NAME, which srun overwrites with the job step's name"),
    Variable(SIGNALS_ALL, "launcher", "set if Slurm may preempt the job with a SIGTERM that also reaches the ranks"),
    Variable(JOINED_JOB, "launcher", "set in a job that has joined the run, to an ID of that stay"),
    Variable(SRUN_MPI, "launcher", "set if the srun in your command would have connected its tasks through MPI"),
    Variable(STEP, "launcher", "identifies the processes of a local job step for cleanup"),
    Variable(SCRATCH, "agent", "the node-local scratch directory, if the site has one"),
    Variable(COPY, "launcher", "the node-local copy of the Python environment, with `--stage`"),
    Variable(CHECK, "check", "the checks that `slurm-ft check --hosts` runs on each node (JSON)"),
    Variable(HURRY, "check", "set if training is waiting for the health check, which should skip tests over 5 s"),
    Variable(SECOND_TRY, "check", "set if the health check has just timed out, and now has more time"),
    Variable(MESH_RANK, "mesh", "1 while a mesh process runs as a rank, which has no controller to ask"),
    Variable(LOST_NODES, "submit", "the nodes on which a launched program has run before in this job"),
    Variable(MESH_ID, "launcher", "tells the training meshes of a job apart"),
    Variable(MESH, "mesh", "a mesh process's connection details; unset before your code runs"),
    Variable(MIN_REPLICAS, "agent", "the run's `--min-replicas`"),
    Variable(JOBS, "submit", "the run's `--jobs`, if several jobs share it"),
    Variable(CONSTANT_BATCH, "submit", "1 in a run with `--jobs`, unless it has `--varying-batch`"),
    Variable(PRESET, "agent", "the run's preset, with the options that apply to it (JSON), or empty"),
    Variable(SAVES, "agent", "the run's `--save-every` and `--keep-saves`, for slurm_ft.train (JSON)"),
    Variable(JIT_DIR, "agent", "the run's directory for just-in-time checkpoints; see `--jit-dir`"),
    Variable(MAJORITY, "agent", "the smallest quorum that commits without the controller's confirmation"),
    Variable(STATE_ADDRESS, "agent", "the node's address for state transfers, if it has a separate fast network"),
    Variable(DEFAULT_GLOO, "agent", "the value of GLOO_SOCKET_IFNAME if slurm-ft has set it; heals ignore that value"),
    Variable(KEEPER, "agent", "the socket of the node's keeper for slurm_ft.train.keep, with `--keeper`"),
    Variable(KEEPER_MODE, "agent", "the run's `--keeper`: live, snapshot, both or off; also set for health checks"),
    Variable("RANK", "agent", "the rank within its replica, from 0"),
    Variable("LOCAL_RANK", "agent", "the rank within its node, from 0"),
    Variable("WORLD_SIZE", "agent", "the number of ranks per replica"),
    Variable("LOCAL_WORLD_SIZE", "agent", "the number of ranks per node"),
    Variable("GROUP_RANK", "agent", "the node's index within its replica, from 0"),
    Variable("GROUP_WORLD_SIZE", "agent", "the number of nodes per replica"),
    Variable("NODE_RANK", "agent", "the node's index within its replica, from 0"),
    Variable("ROLE_NAME", "agent", "default, as under torchrun"),
    Variable("ROLE_RANK", "agent", "the rank within its replica, from 0"),
    Variable("ROLE_WORLD_SIZE", "agent", "the number of ranks per replica"),
    Variable("MASTER_ADDR", "agent", "the address of the replica's first node"),
    Variable("MASTER_PORT", "agent", "the rendezvous port, new for each attempt"),
    Variable("TORCHELASTIC_RUN_ID", "agent", "the run folder's name and the replica"),
    Variable("TORCHELASTIC_RESTART_COUNT", "agent", "the number of restarts of this replica"),
    Variable("TORCHELASTIC_MAX_RESTARTS", "agent", "`--restarts-in-place` plus `--restarts-by-step`"),
    Variable("TORCHELASTIC_USE_AGENT_STORE", "agent", "False: a program can open a store on a port of its own"),
    Variable(LIGHTHOUSE, "agent", "the address of torchft's Lighthouse, unless you set it"),
    Variable(REPLICA_GROUP_ID, "agent", "the replica's index for torchft, unless you set it"),
    Variable(NUM_REPLICA_GROUPS, "agent", "the number of replicas, unless you set it"),
    Variable(QUORUM_RETRIES, "agent", "how often torchft retries an unreachable Lighthouse, unless you set it"),
    Variable(TIMEOUTS, "agent", "the run's timeouts that apply inside a rank (JSON, seconds)"),
    Variable(ERROR_FILE, "agent", "the file to which a failing rank writes its traceback"),
    Variable(WANDB_ID, "agent", "the rank's first W&B run, the same in all attempts and jobs, unless you set it"),
    Variable(WANDB_RESUME, "agent", "allow: W&B resumes its run after a restart, unless you set it"),
    Variable("WANDB_NAME", "agent", "the W&B display name: the run folder's name and the replica, unless you set it"),
    Variable("WANDB_RUN_GROUP", "agent", "groups the W&B runs of all replicas, unless you set it"),
    Variable(TENSORBOARD, "agent", "the rank's TensorBoard directory in the run folder, unless you set it"),
    Variable("SLURM_PROCID", "srun", "the same as RANK"),
    Variable("SLURM_LOCALID", "srun", "the same as LOCAL_RANK"),
    Variable("SLURM_NODEID", "srun", "the same as GROUP_RANK"),
    Variable("SLURM_GTIDS", "srun", "the ranks on this node, comma-separated"),
    Variable("SLURM_NTASKS", "srun", "the same as WORLD_SIZE"),
    Variable("SLURM_NPROCS", "srun", "the same as WORLD_SIZE"),
    Variable("SLURM_STEP_NUM_TASKS", "srun", "the same as WORLD_SIZE"),
    Variable("SLURM_NTASKS_PER_NODE", "srun", "the same as LOCAL_WORLD_SIZE"),
    Variable("SLURM_TASKS_PER_NODE", "srun", "the number of ranks per node, such as `8(x2)`"),
    Variable("SLURM_STEP_TASKS_PER_NODE", "srun", "the number of ranks per node, such as `8(x2)`"),
    Variable("SLURM_JOB_NUM_NODES", "srun", "the number of nodes per replica"),
    Variable("SLURM_NNODES", "srun", "the number of nodes per replica"),
    Variable("SLURM_STEP_NUM_NODES", "srun", "the number of nodes per replica"),
    Variable("SLURM_JOB_NODELIST", "srun", "the replica's nodes as a hostlist; only in a Slurm job"),
    Variable("SLURM_NODELIST", "srun", "the replica's nodes as a hostlist; only in a Slurm job"),
    Variable("SLURM_STEP_NODELIST", "srun", "the replica's nodes as a hostlist; only in a Slurm job"),
    Variable(
        LOG_LEVEL,
        "user",
        "log level of slurm-ft's processes: `debug` (logs every Slurm command, and why a rank chose its state), "
        "`info`, `warning` or `error`",
    ),
    Variable(ADAPTERS, "user", "0 turns off the adapters for Trainer and Lightning; set by `--no-adapters`"),
    Variable(SAME_BATCHES, "user", "1 lets replicas train the same batches, as in a test or a benchmark"),
    Variable(DEVCLUSTER, "user", "the directory of the devcluster (python -m slurm_ft.testing.devcluster)"),
    Variable("GPU_PLATFORM", "user", "restricts the native libraries: rocm, cuda or host"),
    Variable("SLURM_FT_NATIVE", "user", "at install: auto (build the native libraries if possible), required, off"),
    Variable("SLURM_FT_NATIVE_LIB", "user", "the directory of the native libraries; the package's own by default"),
    Variable(IN_POD, "user", "1 trusts checkpoints that the pod's groups can write; the default in a run's own pods"),
    Variable(ADDRESS, "user", "the address on which the head listens; Slurm's NodeAddr by default"),
    Variable(TRANSPORT_KEY, "user", "a file with the checkpoint transport's secret, for use outside a run"),
    Variable(
        STATE_TRANSPORT,
        "user",
        "the transport for healing from a peer: auto, tcp or fabric; set by `--state-transport`",
    ),
    Variable(SITE, "user", "the site's settings: a file, or a shipped profile's name (slurm-ft config --profiles)"),
    Variable(ROOT, "module", "the install prefix; its etc/slurm-ft/config.toml is the site file, if present"),
    Variable(LINES, "submit", "the `# SLURM_FT` lines of a script, for the `slurm-ft run` in it"),
    Variable(CHAIN, "submit", "the number of this job in its chain, from 1"),
    Variable(FIRST_JOB, "submit", "in the later jobs of a script's chain, the ID of the first"),
    Variable(QUEUE_FOLDER, "submit", "the folder that represents a script's run until its job starts"),
    Variable(REPLENISHED_RUN, "submit", "in a job that `--replenish` has submitted, the folder of the run to join"),
    Variable(OPTIONS, "submit", "options of `slurm-ft submit SCRIPT`; they override those of the `slurm-ft run` in it"),
    Variable(SIGNAL, "submit", "the job's --signal, by which Slurm warns it of its time limit"),
)
