"""The messages between the controller and its agents, and the commands that an agent passes on to its ranks.

Every message is a JSON object with a `type`. The unions at the end of each section are tagged by it, so mypy checks
both senders and receivers. `channel.py` is the transport.

A job runs one version of slurm-ft, so nothing is negotiated. But the keys of many reports become the data of events
(`payload`), which are a stored format: never rename those.

Common keys: `index` is the position of a node in its replica, `attempt` counts the starts of a replica's ranks, and
`age` is the number of seconds between an occurrence and the sending of its message.
"""

from collections.abc import Sequence
from typing import Any, Literal, NotRequired, TypedDict

from slurm_ft.core.hang_verdict import RankRecords
from slurm_ft.wire import rank_packets
from slurm_ft.wire.job_messages import JobOrders, JobReport, Peer

VERSION = 1
"""Sent as `v` in every message. Receivers drop messages of another version."""

Packet = dict[str, Any]
"""Unvalidated JSON that the user's program has sent to its agent (see rank_packets.py)."""


class _Message(TypedDict):
    epoch: NotRequired[int]  # the highest lease epoch that the sender knows


# --- Agent to controller: reports ------------------------------------------------------------------------------------


class _Report(_Message):
    n: NotRequired[int]  # sequence number from 1, added by the agent's outbox
    age: NotRequired[float]


class RankOrigin(TypedDict):
    """Identifies the rank that a message is about, and when it happened."""

    attempt: int
    rank: int
    age: float
    # Never set. mypy allows `**origin` in a report only if it declares the report's optional keys.
    epoch: NotRequired[int]
    n: NotRequired[int]


class _RankReport(_Report):
    attempt: int
    rank: int


class Phase(_RankReport):
    """A rank has entered a phase such as `train` or `checkpoint`."""

    type: Literal["phase"]
    phase: str | None
    source: NotRequired[str]  # where the rank has restored its state from
    source_step: NotRequired[int | None]
    loads: NotRequired[str]  # where it is about to load a state from
    loads_step: NotRequired[int]
    donor: NotRequired[str]


class Member(_RankReport, rank_packets.Member):
    type: Literal["member"]


class Logged(_RankReport):
    """A rank's packet that only becomes an event of the same kind. rank_packets.py has its fields."""

    type: Literal["batches", "data_mode", "loop", "member_left", "note", "transfer", "weights_saved"]


class Quorum(_RankReport, rank_packets.Quorum):
    type: Literal["quorum"]


class Commit(_RankReport):
    """The result of the commit vote on sync step `step`."""

    type: Literal["commit"]
    step: int | None
    committed: bool | None
    quorum_id: int | None
    train_step: int | None
    loss: float | None
    loss_step: NotRequired[int]
    tokens: int | None
    lost: int  # training steps that are lost if the vote fails
    again: NotRequired[bool]  # the vote retries the work of the previous one


class CommitRange(_Report):
    """Consecutive commits, as `slurm_ft.core.commits.Commits` serializes them."""

    steps: list[int]  # the first and the last sync step
    quorum_id: int | None
    committed: NotRequired[bool]
    train: NotRequired[Sequence[int]]  # the first and the last training step
    lost: NotRequired[int]
    loss: NotRequired[float]
    last_loss: NotRequired[Sequence[float]]  # its training step and its value
    tokens: NotRequired[int]
    waited: NotRequired[float]
    error: NotRequired[str]


class CommitBatch(_RankReport, CommitRange):
    """Several commits in one message."""

    type: Literal["commits"]
    votes: int  # commit votes of the attempt so far, including these
    seconds: float  # from the first commit to the last


class TorchftError(_RankReport):
    type: Literal["torchft_error"]
    error: str | None


class LauncherStarted(_Report):
    """The user's launcher, such as torchrun, is starting a node's ranks."""

    type: Literal["launcher"]
    attempt: int
    index: int
    name: str
    stage: int  # counts a script's successive launchers from 1; 0 if slurm-ft could not attach to it
    ranks_per_host: int
    warnings: list[str]


class PatchWarning(_RankReport, rank_packets.PatchWarning):
    type: Literal["warning"]


class BatchDigest(_RankReport, rank_packets.BatchDigest):
    type: Literal["batch_digest"]


class Mistake(_RankReport, rank_packets.Mistake):
    type: Literal["mistake"]


class Unfinished(_RankReport, rank_packets.Unfinished):
    type: Literal["unfinished"]


class NonFiniteStreak(_RankReport, rank_packets.NonFiniteStreak):
    type: Literal["nonfinite_streak"]


class NonFiniteGradient(_RankReport):
    """A rank's own gradient was not finite. The node's other ranks are not reported for the same pass.

    With `mismatch`, the gradient may have been finite, but a replay of its passes gave another result.
    """

    type: Literal["nonfinite"]
    step: int | None
    mismatch: NotRequired[bool]


class Stepped(_RankReport, rank_packets.Stepped):
    type: Literal["stepped"]


class Weights(_Report):
    """Summaries of the weights at sync step `step`, by rank, for detecting divergence."""

    type: Literal["weights"]
    attempt: int
    quorum_id: int
    step: int
    ranks: dict[int, Packet]


class RankDone(_RankReport):
    """A rank has exited with code 0."""

    type: Literal["rank_done"]
    serves: NotRequired[bool]  # it has only finished its training, and answers the calls of its mesh until it exits


class RankFailed(_RankReport):
    """A rank has exited with another code, or was killed."""

    type: Literal["rank_failed"]
    host: str
    what: str  # description for the user
    code: int | None
    signal: str | None
    log: str
    traceback: str
    gpu: NotRequired[str]  # PCI bus ID
    oom: NotRequired[bool]
    job_oom: NotRequired[bool]  # as in `Cleared`; the kill behind `oom` may have hit another job
    injected: NotRequired[bool]
    requested: NotRequired[bool]  # by `ProcessMesh.restart`
    hung: NotRequired[bool]  # a frozen worker loop of Monarch; the controller finds all other hangs
    refused: NotRequired[bool]  # see train/runtime/refusal.py; the rank waits to be killed
    behind_wrapper: NotRequired[bool]  # its wrapper still runs, so there is no code
    outside_training: NotRequired[bool]  # a worker of a mesh that was not in `as_rank`


class Positions(_Report):
    """Where a node's ranks are in an attempt that hangs. See `core.hang_suspects.RankPosition`."""

    type: Literal["positions"]
    attempt: int
    ranks: Sequence[tuple[int, int | None, str, bool]]
    records: Sequence[tuple[int, RankRecords]]  # of the ranks that have answered
    workers: Sequence[tuple[int, str]]  # where the workers are, for the ranks that wait for their DataLoader


class CollectiveTimeout(_Report):
    """A collective of a rank has timed out. The report of its failure follows."""

    type: Literal["collective_timeout"]
    attempt: int


class Cleared(_Report):
    """The reply to `Clear`. `port` is free for the next rendezvous."""

    type: Literal["cleared"]
    attempt: int
    index: int
    port: int
    leftovers: NotRequired[str]
    job_oom: NotRequired[bool]  # the OOM killer has killed one of the job's processes on this node during the attempt


class FaultRequest(_Message):
    """A fault to inject. `kind` is one of `slurm_ft.faults`."""

    id: str
    rank: int
    kind: str
    seconds: float | None


class Injected(_Report, FaultRequest):
    """The reply to `Inject`. `error` is empty on success."""

    type: Literal["injected"]
    error: str


class SaveAsked(_Report):
    """The reply to `Save`: which ranks have received the request."""

    type: Literal["save_asked"]
    id: str
    attempt: int
    index: int
    able: list[int]  # ranks that got a command, and will reply with `Saved`
    signalled: list[int]  # ranks that got the save signal
    deferred: NotRequired[list[int]]  # ranks that get it once their state is stored, if the run stops
    snapshots: NotRequired[bool]  # the ranks need a `Pause` to save their current step before a stop


class Saved(_RankReport):
    """A rank has ended its part of the checkpoint that has the `id` of a `Save`."""

    type: Literal["saved"]
    id: str
    step: int | None
    wrote: bool | None
    path: str | None
    error: str | None


class CheckpointReport(_Report):
    """The ranks of a node have started a checkpoint or, with `results`, finished it."""

    type: Literal["checkpoint"]
    attempt: int
    id: str
    step: int | None
    all_ranks: bool | None  # every rank must report, not only those that accept save requests
    final: bool | None
    files: list[str] | None
    format: str
    timed: bool  # `age` refers to the start of the write, not to its end
    results: NotRequired[list[Packet]]


JitState = Literal["", "listening", "armed", "writing"]
"""Whether a node has ranks that can write a just-in-time checkpoint, or that are writing one. Those that are
`listening` want the same command and the same time, but promise no checkpoint."""


class JitResult(TypedDict):
    """The checkpoint is complete if it has a `step` and no `error`."""

    step: int | None
    bytes: int
    seconds: float
    error: str


class JitReport(_Report):
    """The ranks of a node have started a just-in-time checkpoint or, with `result`, finished it."""

    type: Literal["jit"]
    attempt: int
    round: int  # counts the checkpoints of the attempt, from 0
    state: JitState
    stopping: bool  # the agent is about to stop the ranks
    result: JitResult | None


Report = (
    Phase | Member | Quorum | Commit | CommitBatch | TorchftError | Stepped | Weights | RankDone | RankFailed
    | Logged | Cleared | Injected | SaveAsked | Saved | CheckpointReport | LauncherStarted
    | PatchWarning | Unfinished | NonFiniteGradient | JitReport | Positions | BatchDigest | CollectiveTimeout
    | NonFiniteStreak
    | Mistake
)  # fmt: skip
"""Messages that an agent numbers and resends until a controller has written them to the event log."""


def payload(report: Report) -> dict[str, Any]:
    """Returns a report without its envelope, as the data of an event."""
    return {key: value for key, value in report.items() if key not in ("v", "type", "epoch")}


# --- Agent to controller: messages that may be lost ------------------------------------------------------------------


class AgentIdentity(_Message):
    replica: int
    step: int  # counts the job steps of the replica
    index: int
    host: str


class Hello(AgentIdentity):
    """Identifies an agent, when it starts and in reply to `Identify`."""

    type: Literal["hello"]
    address: str
    port: int  # free for the next rendezvous
    step_id: str  # SLURM_STEP_ID
    agent_pid: int
    attempt: int
    meet: tuple[str, int]  # rendezvous address and port of the attempt; a list after decoding
    gpus: list[str]
    health_check: NotRequired[bool]  # the agent runs one before each restart
    first: int  # sequence number of the oldest report that the agent can resend
    lost: NotRequired[int]  # reports dropped because the outbox was full
    warning: NotRequired[str]  # about the setup of its node
    jit: NotRequired[JitState]


class SaverDefaults(TypedDict):
    """The program's own defaults for `--save-every` and `--keep-saves`."""

    every: str
    keep: int


class PauseStatus(TypedDict):
    """The `Pause` that an agent has received last. `step` and `error` are present once its ranks have paused."""

    id: str
    step: NotRequired[int | None]
    error: NotRequired[str]


class Startup(TypedDict):
    """The state of a node whose ranks have not started to train."""

    slow: bool  # the startup timeout has passed, and the ranks have written their stacks
    idle: float | None  # seconds since a rank has last worked; None if the agent cannot tell


class RankActivity(_Message):
    """The part of a heartbeat that summarizes the node's ranks."""

    waits: int  # ranks that are waiting for a quorum
    asks: NotRequired[int]  # those of them that wait for the Lighthouse, and not for a transfer or a connection
    pace: Packet  # fractions of the step time, for detecting stragglers
    quorum_id: NotRequired[int]  # the latest of rank 0, once its commits are batched
    optimizer_steps: NotRequired[int]
    report_seconds: NotRequired[float]  # median time between progress reports
    losses: NotRequired[list[tuple[int, float]]]  # one rank's since the last heartbeat, each with its training step
    saver: NotRequired[SaverDefaults]  # present if a rank accepts save requests
    storage_wait: NotRequired[float]  # the most seconds for which a rank's `rank_packets.Storage` has been busy
    keeper: NotRequired[bool]  # a rank has asked for keepers
    handed_over: NotRequired[bool]  # since the last heartbeat, a rank has given the keeper a checkpoint to write
    sigterm: NotRequired[bool]  # they are kept running after SIGTERM, until a `SigtermAnswer`
    mesh_stop: NotRequired[tuple[str, int]]  # the reason and the exit code of a `rank_packets.MeshStop`
    jit: NotRequired[JitState]
    methods: NotRequired[list[str]]  # how the ranks can move; see `core.move_state.Method`
    pause: NotRequired[PauseStatus]
    protection: NotRequired[list[Packet]]  # the ranks' distinct `core.protection.StateDescription`s
    replica_use: NotRequired[str]  # a `core.relaunch.Use`, until an `Ack` has `layout_settled`
    startup: NotRequired[Startup]
    works: NotRequired[bool]  # since an `Ack` with `finishing`: a rank does I/O, or computes outside of a collective
    outside_training: NotRequired[bool]  # they have succeeded, or are workers of a mesh outside of `as_rank`


class Heartbeat(RankActivity):
    type: Literal["alive"]
    attempt: int
    told: int  # sequence number of the last report sent
    ranks: int | None  # running ranks; None while they are being started
    warned: bool  # Slurm has sent the time limit warning to this job step


class Progress(_Message):
    """The latest training step. The next sample replaces one that is lost."""

    type: Literal["progress"]
    attempt: int
    rank: int
    age: float
    step: int | None
    loss: float | None
    tokens: int | None
    loss_step: NotRequired[int]  # the step that has produced the loss, if that is not `step`
    total_steps: NotRequired[int]
    first_step: NotRequired[int]  # the first step that the rank has reported in this attempt
    stride: NotRequired[int]  # steps between its last two reports


class Unhealthy(AgentIdentity):
    """The node has failed its health check, and the agent is exiting."""

    type: Literal["unfit"]
    what: str


class Leaving(_Message):
    """The agent is about to exit with `code`."""

    type: Literal["leaving"]
    code: int


DEPUTY_PREFIX = "deputy-"
"""Begins the `number` of a standby agent that only watches the head (agent/standby.py)."""


class StandbyReady(_Message):
    """The heartbeat of a standby agent."""

    type: Literal["ready"]
    host: str
    number: str  # the ID that the controller has launched it with


class Confirm(_Message, rank_packets.Confirm):
    type: Literal["confirm"]


class FinalSave(_Message, rank_packets.FinalSaveCall):
    """Asks for a `FinalTurn`."""

    type: Literal["final_save"]
    attempt: int


class SyncFailed(_Message, rank_packets.SyncFailure):
    """Asks for `SyncAdvice`."""

    type: Literal["sync_failed"]
    attempt: int


class Pong(_Message):
    type: Literal["pong"]
    round: float
    told: int  # sequence number of the last report sent


class Superseded(_Message):
    """Informs a controller that a head with the higher `epoch` has taken over."""

    type: Literal["deposed"]


class Disconnected(_Message):
    """Never sent: the server yields it when a peer's connection closes."""

    type: Literal["disconnected"]


class Description(_Message):
    """The reply to `Describe`."""

    type: Literal["description"]
    peer: Peer


AgentMessage = (
    Report | Hello | Heartbeat | Progress | Unhealthy | Leaving | StandbyReady | Confirm | SyncFailed | Pong
    | FinalSave | Superseded | JobReport | Description
)  # fmt: skip


# --- Controller to agent ---------------------------------------------------------------------------------------------


Replica0 = Literal["awaited", "lost"]
"""Why a new training lacks the initial weights of replica 0 (train/replicas/optimizer/initial_weights.py)."""


class Ack(_Message):
    """The reply to a heartbeat or a `Hello`."""

    type: Literal["alive"]
    got: NotRequired[int]  # reports up to this sequence number are on disk
    layout_settled: NotRequired[bool]  # the run will not be relaunched
    has_donor: NotRequired[bool]  # only while the replica does not train: another one could heal it
    left_out: NotRequired[bool]  # whether the Lighthouse must not hear from the replica; absent after a `Hello`
    replica_0: NotRequired[Replica0 | None]  # whether a new training waits for it; absent after a `Hello`
    finishing: NotRequired[int]  # the attempt, once peers of its ranks have succeeded


class Identify(_Message):
    """Asks for a `Hello`, followed by all unacknowledged reports."""

    type: Literal["who"]


class Describe(_Message):
    """Asks for what a job must know about this node before it joins."""

    type: Literal["describe"]


class Hurry(_Message):
    """Asks for a heartbeat now, with the reports that precede it."""

    type: Literal["hurry"]


class Start(_Message):
    """Starts the ranks of an attempt, with their rendezvous at `first_host` and `port`."""

    type: Literal["start"]
    attempt: int
    first_host: str
    port: int
    every: float  # heartbeat interval in seconds
    kept: bool  # ranks may restore their state from the keeper
    given_up_step: NotRequired[int]  # ranks must set their state of this training step aside
    links_down: NotRequired[dict[str, float]]  # the remaining seconds of the injected fault `link`, by node


class Clear(_Message):
    """Terminates the remaining ranks of an attempt, with SIGKILL after `grace` seconds."""

    type: Literal["clear"]
    attempt: int
    grace: float
    stacks: bool  # first dump their stacks and flight records, and report `Positions`


class CollectRecords(_Message):
    """Has the ranks dump their flight records, after a `CollectiveTimeout`. `Positions` follows at the `Clear`."""

    type: Literal["collect_records"]
    attempt: int


class Shutdown(_Message):
    """Terminates the ranks, then the agent."""

    type: Literal["shutdown"]
    grace: NotRequired[float]  # 0 kills the ranks at once; omitted for a standby agent, which has no ranks
    jit: NotRequired[bool]  # False: do not wait for a just-in-time checkpoint
    run_ends: NotRequired[bool]  # the other replicas stop too, unlike at a restart or a move


class ShowStacks(TypedDict):
    """Makes a rank that may be running Python code write its stacks to its log."""

    type: Literal["show_stacks"]
    announced: NotRequired[bool]  # the agent has written a line that introduces them; otherwise the start is slow


class DumpFlightRecords(TypedDict):
    """Asks a rank of a hung attempt for its `FlightRecords`."""

    type: Literal["dump_flight_records"]


class CheckActivity(TypedDict):
    """Asks a rank that starts, or has outlived its peers, for its `Activity`."""

    type: Literal["check_activity"]


class StopActors(TypedDict):
    """Tells the rank of a Monarch job that the SIGTERM which follows ends the whole job."""

    type: Literal["stop_actors"]


class WriteJit(_Message):
    """Requests a just-in-time checkpoint. Ranks make no update afterwards."""

    type: Literal["jit"]
    to_storage: NotRequired[bool]  # from an agent that has no controller, without which the keepers write nothing
    signal: NotRequired[bool]  # the rank is then to take the save signal, which was deferred


class WriteJitEarly(_Message):
    """Requests a just-in-time checkpoint because a node is unreachable. Training continues if that node returns."""

    type: Literal["early_jit"]


class Inject(FaultRequest):
    type: Literal["inject"]


class StallLogs(_Message):
    """The agents' part of the fault `slow-fs`."""

    type: Literal["stall_logs"]
    seconds: float


class Abort(_Message):
    """Aborts collectives with a failed replica. `member` is its torchft replica ID, and `quorum_id` limits the command
    to that quorum."""

    type: Literal["abort"]
    member: str
    quorum_id: NotRequired[int]


class Save(_Message):
    """Requests a checkpoint. Repeating the same `id` only repeats the replies."""

    type: Literal["save"]
    id: str
    attempt: int
    pause: NotRequired[bool]  # implies a `Pause` with the same `id`


class Pause(_Message):
    """Makes the ranks pause for a planned move or a stop. An empty `id` lets them continue."""

    type: Literal["pause"]
    id: str
    attempt: int
    method: str


class PeriodicSave(_Message):
    """Requests a checkpoint, without expecting a reply."""

    type: Literal["periodic_save"]
    id: str
    signal: bool  # send the save signal to ranks that accept no save requests


class Ping(_Message):
    type: Literal["ping"]
    round: float


class Confirmed(_Message):
    """The reply to `Confirm`."""

    type: Literal["confirmed"]
    id: str
    received: float
    refusal: NotRequired[str]  # why the quorum must not commit
    wait: NotRequired[bool]  # the refusal may be lifted, and another quorum would be of no use yet


Turn = Literal["write", "wait", "leave", "fail"]


class FinalTurn(_Message):
    type: Literal["final_turn"]
    id: str
    turn: Turn


class Resync(_Message):
    """Tells a replica whose weights have drifted to copy a peer's state. See train/replicas/vote_rules.py."""

    type: Literal["resync"]


class LoadFinalModel(_Message):
    """Tells replica 0 that its peers have finished the training. See `core.state.FinalModel`."""

    type: Literal["load_final_model"]
    paths: list[str]
    sync_steps: int
    writer: str  # its ID in torchft


class LinkTest(TypedDict):
    """An all-reduce between two replicas, which meet at `store`. `index` is 0 for one of them and 1 for the other."""

    round: int
    store: str
    index: int
    timeout: float
    connect_timeout: float  # the part of `timeout` within which the two must have connected


class SyncAdvice(_Message):
    """The reply to `SyncFailed`. Unless it may `proceed`, the replica runs the `test`, if any, and asks again."""

    type: Literal["sync_advice"]
    quorum_id: int
    proceed: bool
    link_failed: NotRequired[bool]  # the failed try does not count against the limit of retries
    test: NotRequired[LinkTest]


class Assign(_Message):
    """Turns a standby agent into an agent of job step `step` of a replica."""

    type: Literal["take"]
    replica: int
    step: int
    hosts: NotRequired[str]  # the replica's nodes, as a hostlist


class SigtermAnswer(_Message):
    """Tells an agent that has received SIGTERM to shut down, or to keep its ranks so that they can save."""

    type: Literal["sigterm"]
    keep_ranks: bool
    run_ends: bool  # as in `Shutdown`


Command = (
    Ack
    | SigtermAnswer
    | Identify
    | Describe
    | Hurry
    | Start
    | Clear
    | CollectRecords
    | Shutdown
    | Inject
    | StallLogs
    | Abort
    | Save
    | PeriodicSave
    | Ping
    | Confirmed
    | FinalTurn
    | LoadFinalModel
    | Resync
    | SyncAdvice
    | Assign
    | WriteJit
    | WriteJitEarly
    | Pause
    | JobOrders
)


# --- Agent to rank ---------------------------------------------------------------------------------------------------


class RankSave(TypedDict):
    type: Literal["save"]
    id: str
    periodic: NotRequired[bool]


class RankPause(TypedDict):
    type: Literal["pause"]
    id: str
    method: str
    number: int  # orders the commands of an attempt


class RankConfirmed(TypedDict):
    type: Literal["confirmed"]
    id: str
    refusal: str  # empty if the quorum may commit
    wait: NotRequired[bool]


class RankKeeper(TypedDict):
    """The reply to a request for a keeper. `path` is its socket, or empty if there is none."""

    type: Literal["keeper"]
    lasting: bool  # as in the request
    path: str


class RankDonor(TypedDict):
    """The reply to a rank that asks whether another replica could heal its own."""

    type: Literal["donor"]
    exists: bool
    replica_0: Replica0 | None


class RankProceed(TypedDict):
    """Releases a rank that waits for the decision about the layout."""

    type: Literal["proceed"]


InProcessFault = Literal["exit", "hang", "gil-deadlock", "oom", "comm-abort", "replica-abort", "link"]


class RankFault(TypedDict):
    """A fault that the rank injects into its own process."""

    type: InProcessFault
    code: NotRequired[int]  # for `exit`
    seconds: NotRequired[float]  # for `link`


class RankDie(TypedDict):
    """Tells a rank that its SIGTERM does not belong to a preemption."""

    type: Literal["die"]


RankCommand = (
    Abort
    | RankSave
    | RankConfirmed
    | FinalTurn
    | LoadFinalModel
    | Resync
    | SyncAdvice
    | RankFault
    | RankKeeper
    | RankDonor
    | StopActors
    | WriteJit
    | WriteJitEarly
    | RankPause
    | RankProceed
    | ShowStacks
    | DumpFlightRecords
    | CheckActivity
    | RankDie
)


# --- Between an agent and the user's launcher -------------------------------------------------------------------------


class LaunchRequest(TypedDict):
    """A launcher wants to start `processes` ranks on its node. `task` is the rank whose command it is part of."""

    type: Literal["launch"]
    task: int
    attempt: int
    pid: int
    name: str
    processes: int
    nodes: tuple[int, int]  # the fewest and the most that its options allow
    ignored: list[str]


class LaunchedRank(TypedDict):
    rank: int
    cpus: list[int]  # empty to inherit the launcher's
    identity: dict[str, str]
    defaults: dict[str, tuple[str, str]]  # variables to set to the second value if they still have the first


class LaunchReply(TypedDict):
    """Comes with the pipes to the logs of the task and of each rank. Empty packets before it may carry some of them."""

    ranks: list[LaunchedRank]


class RankSpawned(TypedDict):
    type: Literal["spawned"]
    rank: int
    pid: int


class RankExited(TypedDict):
    type: Literal["exited"]
    rank: int
    code: int
    at: float


LauncherPacket = LaunchRequest | RankSpawned | RankExited
