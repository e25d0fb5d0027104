"""The packets that a rank sends to its agent. The commands in the other direction are in protocol.py.

Ranks send them with `Channel.send(type, **fields)` (train/runtime/progress.py), and must not import this module at run
time, because their Python may be older. Values may come from the user's program, so the agent checks those that it
computes with. It ignores unknown types.
"""

from typing import Any, Literal, NotRequired, TypedDict

from slurm_ft.wire.protocol import FinalSaveCall, SyncFailure


class _Packet(TypedDict):
    m: float  # when it was sent, by the node's monotonic clock


# --- The process ------------------------------------------------------------------------------------------------------


class Hello(_Packet):
    """The first packet of a connection. Several processes of a rank's command may connect."""

    type: Literal["hello"]
    rank: int
    pid: int


class Attached(_Packet):
    """The process runs with the bootstrap or, with `trains`, has turned out to be the rank."""

    type: Literal["attached"]
    wrapped: NotRequired[bool]
    trains: NotRequired[bool]


class WrappedTraining(_Packet):
    """A training behind a wrapper script has started, or has succeeded."""

    type: Literal["wrapped_training"]
    running: bool


class Crashed(_Packet):
    """The main thread has failed. The rank counts as failed if its process still exists after `grace` seconds."""

    type: Literal["crashed"]
    code: int
    grace: float


class Refused(_Packet):
    """The rank cannot continue the training correctly, and a restart would not help."""

    type: Literal["refused"]
    what: str


class Unfinished(_Packet):
    """The program has exited with code 0, but its preset shows that the training must continue in another job."""

    type: Literal["unfinished"]
    why: str


class MeshWorker(_Packet):
    """A worker of a training mesh has started, or has entered or left `as_rank`. It is `finished` after torchft."""

    type: Literal["mesh_worker"]
    state: Literal["waiting", "training", "finished"]


class CallError(TypedDict):
    """The exception of a call, for which a training mesh restarts the replica of `rank`."""

    rank: int
    what: str
    traceback: str


class WorkerLoop(_Packet):
    """A rank of a Monarch job repeats this while its worker loop runs, and sends it once more when that has ended."""

    type: Literal["worker_loop"]
    runs: bool


class MeshRequest(_Packet):
    """Comes from the node's relay or a Monarch job's rank, on behalf of the mesh's client."""

    type: Literal["mesh_request"]
    request: Literal["restart", "close"]
    attempt: int
    error: CallError | None


class MeshStop(_Packet):
    """Comes from the node's relay: the run is to save, and to exit with `code`."""

    type: Literal["mesh_stop"]
    why: str
    code: int


class Rehearsal(_Packet):
    """The rank has its first checkpoint, and waits to be restarted."""

    type: Literal["rehearsal"]
    why: str


class ResumeArguments(_Packet):
    """What slurm-ft has added to the program's arguments, or '' once the program has made a step with them."""

    type: Literal["resume_arguments"]
    text: str


class Note(_Packet):
    """A line for the job log."""

    type: Literal["note"]
    text: str


class PatchWarning(_Packet):
    type: Literal["warning"]
    key: str
    text: str


class Protection(_Packet):
    type: Literal["protection"]
    states: list[dict[str, Any]]  # `core.protection.Description`s
    world: int | None
    settled: bool


class ReplicaUse(_Packet):
    type: Literal["replica_use"]
    use: str  # a `core.relaunch.Use`
    waits: bool  # for `proceed`


class KeeperRequest(_Packet):
    type: Literal["keeper"]
    lasting: NotRequired[bool]  # only a keeper that outlasts the job step is of use
    handed_over: NotRequired[bool]  # no request: the keeper has been given a checkpoint


class DonorRequest(_Packet):
    """Asks for a `protocol.RankDonor`."""

    type: Literal["donor"]


# --- Training ---------------------------------------------------------------------------------------------------------


class Progress(_Packet):
    """The arguments of `report` or `report_phase`."""

    type: Literal["progress"]
    phase: str | None
    step: NotRequired[int | None]
    loss: NotRequired[float | None]
    tokens: NotRequired[int | None]
    total_steps: NotRequired[int | None]
    source: NotRequired[str | None]
    source_step: NotRequired[int | None]
    loads: NotRequired[str]
    loads_step: NotRequired[int]
    donor: NotRequired[str | None]


class Stepped(_Packet):
    """The optimizer has made its first update."""

    type: Literal["stepped"]
    world: int | None
    loaded: bool
    saved: float | None


class OptimizerSteps(_Packet):
    type: Literal["optimizer_steps"]
    count: int  # since the previous packet


class Pace(_Packet):
    """Fractions of the step time, for detecting stragglers."""

    type: Literal["pace"]
    work: NotRequired[float]
    runs: NotRequired[float]
    links: dict[str, float]


class NonFiniteGradient(_Packet):
    type: Literal["nonfinite"]
    step: int | None


class Batches(_Packet):
    type: Literal["batches"]
    trained: int
    skipped: int
    taken_over: int


class DataMode(_Packet):
    type: Literal["data_mode"]
    exact: bool
    skipped_step: int | None


# --- torchft ----------------------------------------------------------------------------------------------------------


class Member(_Packet):
    type: Literal["member"]
    id: str
    timeouts: dict[str, float]


class MemberLeft(_Packet):
    type: Literal["member_left"]


class _TorchftRecord(_Packet):
    quorum_id: NotRequired[int | None]


class Quorum(_TorchftRecord):
    type: Literal["quorum"]
    step: int | None


class Commit(_TorchftRecord):
    type: Literal["commit"]
    step: int | None
    committed: bool


class TorchftError(_TorchftRecord):
    type: Literal["torchft_error"]
    error: str


class Retry(_Packet):
    """The next vote retries the work of the failed one."""

    type: Literal["again"]


class Waits(_Packet):
    """The rank is waiting for its peers, until its next packet."""

    type: Literal["waits"]


class Activity(_Packet):
    """The answer to a `CheckActivity`."""

    type: Literal["activity"]
    in_collective: bool
    tcp_bytes: int  # sent and received on the connections that are open now


class WaitEnded(_Packet):
    type: Literal["wait_ended"]


class SyncFailed(_Packet, SyncFailure):
    type: Literal["sync_failed"]


class Confirm(_Packet):
    """Asks whether a quorum that lacks a replica may commit."""

    type: Literal["confirm"]
    id: str
    received: float
    quorum_id: int
    step: int
    members: list[str]
    is_minority: bool
    hands_over: bool


class FinalSave(_Packet, FinalSaveCall):
    type: Literal["final_save"]


class Weights(_Packet):
    """A `core.divergence.Fingerprint` of the weights at a sync step."""

    type: Literal["weights"]
    quorum_id: int
    step: int
    size: int
    whole: bool
    norm: float
    sums: list[float]


class Transfer(_Packet):
    """The fields are those of `protocol.Transfer`."""

    type: Literal["transfer"]
    bytes: int
    seconds: float
    paused: float
    transport: str
    donors: int
    address: str
    addresses: list[str]


# --- Checkpoints and pauses -------------------------------------------------------------------------------------------


class CanSave(_Packet):
    """The rank accepts checkpoint requests. The fields are its defaults for `--save-every` and `--keep-saves`."""

    type: Literal["can_save"]
    every: str
    keep: int


class Checkpoint(_Packet):
    """The rank has started its part of a checkpoint or, once, `ended` it."""

    type: Literal["checkpoint"]
    id: str  # equal in all ranks; the ID of the request, unless `own`
    step: int
    own: bool  # the program has decided to save
    all_ranks: bool  # False if only the ranks that accept requests take part
    final: bool
    ended: bool
    files: list[str]  # the absolute paths that retention may delete
    format: str  # of the files; see `core.checkpoints.Checkpoint`
    # Only if `ended`:
    path: NotRequired[str]
    wrote: NotRequired[bool]
    error: NotRequired[str]
    model: NotRequired[str]
    overwritten: NotRequired[bool]  # a state that is not finite has replaced the checkpoint at `path`


class Jit(_Packet):
    """The state of the rank's just-in-time checkpoint. `done` has the fields of `protocol.JitResult`."""

    type: Literal["jit"]
    state: Literal["listening", "armed", "off", "writing", "done"]
    step: NotRequired[int | None]
    bytes: NotRequired[int]
    seconds: NotRequired[float]
    error: NotRequired[str]


class Sigterm(_Packet):
    """The rank has received SIGTERM, and keeps running until a `protocol.RankDie`."""

    type: Literal["sigterm"]


class CanPause(_Packet):
    type: Literal["can_pause"]
    method: str  # a `core.move_state.Method`, or `core.saves.STOP`
    withdrawn: NotRequired[bool]


class Paused(_Packet):
    type: Literal["paused"]
    id: str
    step: int | None
    error: str
