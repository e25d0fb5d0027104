"""Every environment variable that slurm-ft reads or sets, in one place.

`VARIABLES` is the contract: a name, who sets it, and what it means. Code uses the constants, docs are
generated from the table. Nothing here reads the environment.
"""

from __future__ import annotations

import re
from typing import NamedTuple

RUN = "SLURM_FT_RUN"
REPLICA = "SLURM_FT_REPLICA"
ATTEMPT = "SLURM_FT_ATTEMPT"
HOST = "SLURM_FT_HOST"
SOCKET = "SLURM_FT_SOCKET"
JOB = "SLURM_FT_JOB"
JOB_NAME = "SLURM_FT_JOB_NAME"
BOOTSTRAP = "SLURM_FT_BOOTSTRAP"
STEP = "SLURM_FT_STEP"
MIN_REPLICAS = "SLURM_FT_MIN_REPLICAS"
MAJORITY = "SLURM_FT_MAJORITY"
KEEPER = "SLURM_FT_KEEPER"
KEEPER_MODE = "SLURM_FT_KEEPER_MODE"
SAVES = "SLURM_FT_SAVES"
RUNS = "SLURM_FT_RUNS"
ADDRESS = "SLURM_FT_ADDRESS"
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
HEALTH_CHECK = "SLURM_FT_HEALTH_CHECK"
SPARE_CHECK = "SLURM_FT_SPARE_CHECK"
SAVE_EVERY = "SLURM_FT_SAVE_EVERY"
ON_EVENT = "SLURM_FT_ON_EVENT"
IMAGE = "SLURM_FT_IMAGE"
CONTAINER_RUNTIME = "SLURM_FT_CONTAINER_RUNTIME"
LINES = "SLURM_FT_LINES"
OPTIONS = "SLURM_FT_OPTIONS"
SIGNAL = "SLURM_FT_SIGNAL"
CHAIN = "SLURM_FT_CHAIN"
TRANSPORT_KEY = "SLURM_FT_TRANSPORT_KEY"
STATE_TRANSPORT = "SLURM_FT_STATE_TRANSPORT"
MESH = "SLURM_FT_MESH"
LOG_LEVEL = "SLURM_FT_LOG_LEVEL"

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
"""What `--keeper` and SLURM_FT_KEEPER_MODE may be, and what is kept then."""

STATE_TRANSPORTS = re.compile(r"auto|tcp|fabric(:\S+)?")
STATE_TRANSPORT_HINT = "one of auto, tcp, fabric, or fabric:PROVIDER with a provider of libfabric"
"""What `--state-transport` and SLURM_FT_STATE_TRANSPORT may be."""


class Variable(NamedTuple):
    """One variable: its name, who sets it (see SET_BY in scripts/make_docs), and what it means in one sentence."""

    name: str
    set_by: str
    meaning: str


VARIABLES = (
    Variable(RUN, "agent", "the run folder, as an absolute path"),
    Variable(REPLICA, "agent", "the number of the rank's replica, from 0"),
    Variable(ATTEMPT, "agent", "the number of this start of the replica, from 1"),
    Variable(HOST, "agent", "the host's name in the run, also for its health check; marks a rank's processes"),
    Variable(SOCKET, "agent", "the agent's socket; slurm_ft.train.progress sends there"),
    Variable(
        BOOTSTRAP, "agent", "our bootstrap, for a script that starts the program: python $SLURM_FT_BOOTSTRAP x.py"
    ),
    Variable(JOB, "agent", "the rank's Slurm job, by which its srun tells a job that the rank has submitted"),
    Variable(JOB_NAME, "launcher", "the job's name for its ranks: srun puts that of the step in its place"),
    Variable(STEP, "launcher", "marks the processes of a local step, so that none is left behind"),
    Variable(SCRATCH, "agent", "the site's scratch folder on this host, where there is one"),
    Variable(COPY, "launcher", "the copy of the Python environment on this host, where `--stage` has made one"),
    Variable(CHECK, "check", "what `slurm-ft check --hosts` asks of each host, as JSON"),
    Variable(HURRY, "check", "a training waits for this health check: leave out what takes more than 5 s"),
    Variable(MESH, "mesh", "tells a process of a Python mesh where it belongs; gone before your code runs"),
    Variable(MIN_REPLICAS, "agent", "the fewest replicas that may train, from the run's policy"),
    Variable(SAVES, "agent", "the run's `--save-every` and `--keep-saves`, for slurm_ft.train (JSON)"),
    Variable(MAJORITY, "agent", "the smallest quorum that commits without the controller's confirmation"),
    Variable(KEEPER, "agent", "the socket of the host's keeper, where the run has one; slurm_ft.train.keep asks there"),
    Variable(
        KEEPER_MODE, "agent", "what the host's keeper keeps: live, snapshot, both or off; also for its health check"
    ),
    Variable("RANK", "agent", "the rank within its replica, from 0"),
    Variable("LOCAL_RANK", "agent", "the rank within its host, from 0"),
    Variable("WORLD_SIZE", "agent", "the ranks of one replica"),
    Variable("LOCAL_WORLD_SIZE", "agent", "the ranks of one replica on one host"),
    Variable("GROUP_RANK", "agent", "the number of the rank's host within its replica, from 0"),
    Variable("GROUP_WORLD_SIZE", "agent", "the hosts of one replica"),
    Variable("NODE_RANK", "agent", "the number of the rank's host within its replica, from 0"),
    Variable("ROLE_NAME", "agent", "default, as under torchrun"),
    Variable("ROLE_RANK", "agent", "the rank within its replica, from 0"),
    Variable("ROLE_WORLD_SIZE", "agent", "the ranks of one replica"),
    Variable("MASTER_ADDR", "agent", "the first host of the replica, as other hosts reach it"),
    Variable("MASTER_PORT", "agent", "a port of that host, new for each attempt"),
    Variable("TORCHELASTIC_RUN_ID", "agent", "the run folder's name and the replica"),
    Variable("TORCHELASTIC_RESTART_COUNT", "agent", "how often the replica was started again"),
    Variable("TORCHELASTIC_MAX_RESTARTS", "agent", "the repairs in place and by step that the run's budgets hold"),
    Variable("TORCHELASTIC_USE_AGENT_STORE", "agent", "False: a program can open a store on a port of its own"),
    Variable(LIGHTHOUSE, "agent", "torchft's Lighthouse; a value of yours wins"),
    Variable(REPLICA_GROUP_ID, "agent", "the replica, as torchft names it; a value of yours wins"),
    Variable(NUM_REPLICA_GROUPS, "agent", "the number of replicas; a value of yours wins"),
    Variable(QUORUM_RETRIES, "agent", "how often torchft asks an absent Lighthouse; a value of yours wins"),
    Variable(TIMEOUTS, "agent", "time-outs for torchft's Manager where the program sets none (JSON, seconds)"),
    Variable(ERROR_FILE, "agent", "where a rank leaves its traceback"),
    Variable(WANDB_ID, "agent", "the rank's W&B run, the same in all attempts and jobs; a value of yours wins"),
    Variable(WANDB_RESUME, "agent", "allow: W&B goes on with that run; a value of yours wins"),
    Variable("WANDB_NAME", "agent", "how W&B shows it: the run folder's name and the replica; a value of yours wins"),
    Variable("WANDB_RUN_GROUP", "agent", "joins the W&B runs of several replicas; a value of yours wins"),
    Variable(TENSORBOARD, "agent", "the rank's folder for TensorBoard, in the run folder; a value of yours wins"),
    Variable("SLURM_PROCID", "srun", "the same as RANK"),
    Variable("SLURM_LOCALID", "srun", "the same as LOCAL_RANK"),
    Variable("SLURM_NODEID", "srun", "the same as GROUP_RANK"),
    Variable("SLURM_GTIDS", "srun", "the ranks on this host, with commas"),
    Variable("SLURM_NTASKS", "srun", "the same as WORLD_SIZE"),
    Variable("SLURM_NPROCS", "srun", "the same as WORLD_SIZE"),
    Variable("SLURM_STEP_NUM_TASKS", "srun", "the same as WORLD_SIZE"),
    Variable("SLURM_NTASKS_PER_NODE", "srun", "the same as LOCAL_WORLD_SIZE"),
    Variable("SLURM_TASKS_PER_NODE", "srun", "the ranks on each host of the replica, as `8(x2)`"),
    Variable("SLURM_STEP_TASKS_PER_NODE", "srun", "the ranks on each host of the replica, as `8(x2)`"),
    Variable("SLURM_JOB_NUM_NODES", "srun", "the hosts of one replica"),
    Variable("SLURM_NNODES", "srun", "the hosts of one replica"),
    Variable("SLURM_STEP_NUM_NODES", "srun", "the hosts of one replica"),
    Variable("SLURM_JOB_NODELIST", "srun", "the replica's hosts, in Slurm's form; only in a Slurm job"),
    Variable("SLURM_NODELIST", "srun", "the replica's hosts, in Slurm's form; only in a Slurm job"),
    Variable("SLURM_STEP_NODELIST", "srun", "the replica's hosts, in Slurm's form; only in a Slurm job"),
    Variable(RUNS, "user", "the folder that holds run folders; `runs` by default"),
    Variable(
        LOG_LEVEL,
        "user",
        "log level of the CLI, head, controller and agents: `debug` (logs every Slurm command), `info`, "
        "`warning` or `error`",
    ),
    Variable(DEVCLUSTER, "user", "the folder of the devcluster (python -m slurm_ft.testing.devcluster)"),
    Variable("GPU_PLATFORM", "user", "restricts the native libraries: rocm, cuda or host"),
    Variable("SLURM_FT_NATIVE", "user", "at install: auto (build the native libraries if possible), required, off"),
    Variable("SLURM_FT_NATIVE_LIB", "user", "the folder of the native libraries; the package's own by default"),
    Variable(ADDRESS, "user", "the address on which the head listens; Slurm's NodeAddr by default"),
    Variable(TRANSPORT_KEY, "user", "a file with the secret of the checkpoint transport, where no run of slurm-ft is"),
    Variable(STATE_TRANSPORT, "user", "how a rank gets a peer's state: auto, tcp, fabric; `--state-transport` sets it"),
    Variable(SITE, "user", "the site's settings: a file, or a shipped profile's name (slurm-ft config --profiles)"),
    Variable(PARTITION, "user", "stands for the option of the same name"),
    Variable(ACCOUNT, "user", "stands for the option of the same name"),
    Variable(QOS, "user", "stands for the option of the same name"),
    Variable(TIME, "user", "stands for the option of the same name"),
    Variable(GPUS_PER_NODE, "user", "stands for the option of the same name"),
    Variable(CPUS_PER_NODE, "user", "stands for the option of the same name"),
    Variable(MEM, "user", "stands for the option of the same name"),
    Variable(SPARES, "user", "stands for the option of the same name"),
    Variable(GPU_CPUS, "user", "stands for the option of the same name"),
    Variable(SCRATCH_ROOT, "user", "stands for the setting `scratch`"),
    Variable(STAGE, "user", "stands for the option of the same name"),
    Variable(HEALTH_CHECK, "user", "stands for the option of the same name"),
    Variable(SAVE_EVERY, "user", "stands for the option of the same name"),
    Variable(ON_EVENT, "user", "stands for the option of the same name"),
    Variable(IMAGE, "user", "stands for the option of the same name"),
    Variable(CONTAINER_RUNTIME, "user", "stands for the option of the same name"),
    Variable(SPARE_CHECK, "user", "stands for the setting `spare_check`"),
    Variable(ROOT, "module", "the installation; its etc/slurm-ft/config.toml is the site's file, where there is one"),
    Variable(LINES, "submit", "the `# SLURM_FT` lines of a script, for the `slurm-ft run` in it"),
    Variable(CHAIN, "submit", "the number of this job in its chain, from 1"),
    Variable(OPTIONS, "submit", "options of `slurm-ft submit SCRIPT`; they win over those of the `slurm-ft run` in it"),
    Variable(SIGNAL, "submit", "the job's --signal, by which Slurm warns it of its time limit"),
)
