"""The packets that a rank sends to its agent. The commands in the other direction are in protocol.py.

Ranks send them with `Channel.send(type, **fields)` (train/runtime/progress.py), and must not import this module at run
time, because their Python may be older. Values may come from the user's program, so the agent checks those that it
computes with. It ignores unknown types. A new packet also needs a line in `Send`, through which mypy checks senders.
"""

from typing import Any, Literal, NotRequired, Protocol, TypedDict, Unpack, overload

from slurm_ft.core.hang_verdict import RankRecords


class _Packet(TypedDict):
    m: NotRequired[float]  # when it was sent, by the node's monotonic clock; `Channel.send` adds it


# --- The process ------------------------------------------------------------------------------------------------------


class Hello(_Packet):
    """The first packet of a connection. Several processes of a rank's command may connect."""

    rank: int
    pid: int


class Attached(_Packet):
    """The process runs with the bootstrap or, with `trains`, has turned out to be the rank."""

    wrapped: NotRequired[bool]
    trains: NotRequired[bool]


class WrappedTraining(_Packet):
    """A training behind a wrapper script has started, or has succeeded."""

    running: bool
    child: int  # the sender's PID if it is a fork of the wrapper's process, and otherwise 0


class WrappedProgram(_Packet):
    """A Python program behind a wrapper script, which may never train, has reached a stage or has ended in it."""

    stage: int  # how near it has come to a training: 1 once it has imported torch, and 2 with an optimizer
    succeeded: bool


class Crashed(_Packet):
    """The main thread has failed. The rank counts as failed if its process still exists after `grace` seconds."""

    code: int
    grace: float


class Refused(_Packet):
    """The rank cannot continue the training correctly, and a restart would not help."""

    what: str


class Mistake(_Packet):
    """The script has a mistake that no restart cures, and that concerns all replicas."""

    what: str


class Unfinished(_Packet):
    """The program has exited with code 0, but its preset shows that the training must continue in another job.

    Its ranks wait to be stopped.
    """

    why: str


class MeshWorker(_Packet):
    """A worker of a training mesh has started, or has entered or left `as_rank`. It is `finished` after torchft."""

    state: str  # "waiting", "training" or "finished"


class CallError(TypedDict):
    """The exception of a call, for which a training mesh restarts the replica of `rank`."""

    rank: int
    what: str
    traceback: str


class WorkerLoop(_Packet):
    """A rank of a Monarch job repeats this while its worker loop runs, and sends it once more when that has ended."""

    runs: bool


class MeshRequest(_Packet):
    """Comes from the node's relay or a Monarch job's rank, on behalf of the mesh's client."""

    request: Literal["restart", "close"]
    attempt: int
    error: CallError | None


class MeshStop(_Packet):
    """Comes from the node's relay: the run is to save, and to exit with `code`."""

    why: str
    code: int


class Rehearsal(_Packet):
    """The rank has its first checkpoint, and waits to be restarted."""

    why: str


class ResumeArguments(_Packet):
    """What slurm-ft has added to the program's arguments, or '' once the program has made a step with them."""

    text: str


class Note(_Packet):
    """A line for the job log."""

    text: str


class PatchWarning(_Packet):
    """A rank has an untested version of a package, or one of its patches failed."""

    key: str  # the package or the patch
    text: str


class Protection(_Packet):
    states: list[dict[str, Any]]  # `core.protection.StateDescription`s
    world: int | None
    settled: bool


class ReplicaUse(_Packet):
    use: str  # a `core.relaunch.Use`
    waits: bool  # for `proceed`


class KeeperRequest(_Packet):
    lasting: NotRequired[bool]  # only a keeper that outlasts the job step is of use
    handed_over: NotRequired[bool]  # no request: the keeper has been given a checkpoint


# --- Training ---------------------------------------------------------------------------------------------------------


class Progress(_Packet):
    """The arguments of `report` or `report_phase`."""

    phase: str | None
    step: NotRequired[int | None]
    loss: NotRequired[float | None]
    update: NotRequired[int | None]  # `progress.update`
    tokens: NotRequired[int | None]
    total_steps: NotRequired[int | None]
    source: NotRequired[str | None]
    source_step: NotRequired[int | None]
    loads: NotRequired[str]
    loads_step: NotRequired[int]
    donor: NotRequired[str | None]


class Stepped(_Packet):
    """A rank's optimizer has started to step."""

    world: int | None  # size of the default process group
    loaded: bool | None  # whether the program has loaded a checkpoint of this run; None if that is unknown
    saved: float | None  # when the loaded file was written


class Pace(_Packet):
    """Fractions of the step time, for detecting stragglers."""

    work: NotRequired[float]
    runs: NotRequired[float]
    links: dict[str, float]


class Batches(_Packet):
    """`titan`'s count of the replica batches and the tokens of all jobs so far."""

    trained: int
    skipped: int
    taken_over: int
    tokens: int
    planned_tokens: int
    step_tokens: int  # of all replicas, if none is absent


class BatchDigest(_Packet):
    """Identifies the data of a few consecutive steps; see train/replicas/batch_digests.py."""

    digest: str
    is_conclusive: bool  # it covers all that the model was given, in the first steps of a training


class NonFiniteStreak(_Packet):
    """The rank is about to fail, because it has had no finite gradient in these steps, which count from 1."""

    first: int
    last: int


class DataMode(_Packet):
    """The program commits every training step; see `train.runtime.progress.report_exact_data`."""

    exact: bool
    skipped_step: int | None
    retries: NotRequired[bool]


# --- torchft ----------------------------------------------------------------------------------------------------------


class Loop(_Packet):
    """A loop over `optimizer.steps` has begun, or the script `has_left` it early, and has succeeded."""

    has_left: bool


class Member(_Packet):
    """A rank has created a torchft Manager with the replica ID `id`."""

    id: str
    timeouts: dict[str, float]
    min_replica_size: NotRequired[int]
    versions: NotRequired[dict[str, str | None]]  # of the training libraries that it has imported
    uses_gloo: NotRequired[bool]  # between the replicas


class _TorchftRecord(_Packet):
    quorum_id: NotRequired[int | None]


class Quorum(_TorchftRecord):
    """The replica has joined a quorum at sync step `step`."""

    step: int | None


class Commit(_TorchftRecord):
    step: int | None
    committed: bool


class TorchftError(_TorchftRecord):
    error: str


class Activity(_Packet):
    """The answer to a `CheckActivity`."""

    in_collective: bool  # in the same one as at the last answer
    python_seconds: float  # the CPU time of Python threads so far, without what they use while they stay in one call
    tcp_bytes: int  # sent and received on the connections that are open now


class FlightRecords(_Packet):
    """The answer to a `DumpFlightRecords`. With `timed_out`, nobody has asked."""

    records: RankRecords
    timed_out: bool
    complete: bool  # the dumps are written, and no better summary follows


class Confirm(_Packet):
    """Asks the controller to confirm a quorum that lacks a replica."""

    id: str
    received: float  # when the rank got the quorum, by the node's clock
    quorum_id: int
    step: int  # the sync step to commit
    members: list[str]  # the quorum's replica IDs in torchft
    is_minority: bool
    hands_over: bool  # any replica can write the final model


class FinalSaveCall(TypedDict):
    """What rank 0 says while it waits in a final save. See `train.replicas.final_save.wait_for_turn`."""

    id: str
    step: int
    is_first: bool
    silent: list[str]  # the torchft IDs whose heartbeats have stopped
    is_implied: NotRequired[bool]  # the script has only left its loop, and has not asked for this save


class SyncError(TypedDict):
    error: str  # empty if the vote was refused, and communication has not failed
    rank: int  # that had the error


class SyncFailure(SyncError):
    """What rank 0 says about a failed commit vote. See controller/detect/links.py."""

    quorum_id: int
    members: list[str]  # the quorum's replica IDs in torchft
    step: int  # the quorum's sync step
    own_step: int  # lower if the replica was not healed
    seconds: float  # from the request for the quorum to the vote
    store: str  # the address of the replica's store
    round: int  # of the last `LinkTest`, or 0
    passed: bool  # its result


class WeightSample(_Packet):
    quorum_id: int
    step: int
    size: int
    whole: bool
    fragments: int


class Weights(WeightSample):
    """A `core.divergence.Fingerprint` of the weights at a sync step."""

    norm: float
    sums: list[float]


class Transfer(_Packet):
    """A rank has received its state from peers."""

    bytes: int
    seconds: float  # spent transferring
    paused: float  # the part of `seconds` inside the quorum, for which the peers waited
    transport: str  # "tcp" or "fabric"
    donors: int
    address: str  # the rank's own
    addresses: list[str]  # one for each network card that it has used


# --- Checkpoints and pauses -------------------------------------------------------------------------------------------


class CanSave(_Packet):
    """The rank accepts checkpoint requests. The fields are its defaults for `--save-every` and `--keep-saves`."""

    every: str
    keep: int


class CheckpointPart(_Packet):
    ended: bool
    files: list[str]  # the absolute paths that retention may delete
    format: str  # of the files; see `core.checkpoints.Checkpoint`
    # Only if `ended`:
    path: NotRequired[str]
    absolute_path: NotRequired[str]  # if `path` is relative
    wrote: NotRequired[bool]
    error: NotRequired[str]
    model: NotRequired[str]
    overwritten: NotRequired[bool]  # a state that is not finite has replaced the checkpoint at `path`
    sync_steps: NotRequired[int]  # that the rank had committed when it began; 0 without torchft


class Checkpoint(CheckpointPart):
    """The rank has started its part of a checkpoint or, once, `ended` it."""

    id: str  # equal in all ranks; the ID of the request, unless `own`
    step: int
    own: bool  # the program has decided to save
    all_ranks: bool  # False if only the ranks that accept requests take part
    final: bool


class Storage(_Packet):
    """The rank begins or ends a wait for the storage of a checkpoint. Beginning again shows progress."""

    busy: bool


JitStage = Literal["listening", "armed", "off", "writing", "done"]


class Jit(_Packet):
    """The state of the rank's just-in-time checkpoint. `done` has the fields of `protocol.JitResult`."""

    state: JitStage
    step: NotRequired[int | None]
    bytes: NotRequired[int]
    seconds: NotRequired[float]
    error: NotRequired[str]


class CanPause(_Packet):
    method: str  # a `core.move_state.Method`, or `core.saves.STOP`
    withdrawn: NotRequired[bool]


class Paused(_Packet):
    id: str
    step: int | None
    error: str


FORWARDED: dict[str, type[_Packet]] = {
    "batch_digest": BatchDigest,
    "batches": Batches,
    "data_mode": DataMode,
    "loop": Loop,
    "member": Member,
    "member_left": _Packet,
    "mistake": Mistake,
    "nonfinite_streak": NonFiniteStreak,
    "note": Note,
    "quorum": Quorum,
    "stepped": Stepped,
    "transfer": Transfer,
    "unfinished": Unfinished,
    "warning": PatchWarning,
    "weights_saved": _Packet,
}
"""The packets that an agent passes on to the controller, as reports with the same type and fields. Many become events,
which are a stored format: never rename their fields."""
FROM_RANK_0 = frozenset({"batches", "data_mode", "member_left", "quorum"})
"""The forwarded packets that all ranks of a replica send alike, so that the agent drops those of the other ranks."""

Notice = Literal[
    "donor",  # asks for a `protocol.RankDonor`
    "member_left",  # the rank has shut down or dropped all its Managers
    "weights_saved",  # the program has succeeded, and had saved weights after its last commit
    "again",  # the next vote retries the work of the failed one
    "waits",  # the rank is waiting for its peers, until its next packet
    "wait_ended",
    "asks",  # repeated while a request to the run's own Lighthouse is pending
    "defers_signal",  # the rank takes the save signal with a `protocol.WriteJit` if slurm-ft stores a state of its node
    "sigterm",  # the rank has received SIGTERM, and keeps running until a `protocol.RankDie`
]
"""The packets without fields. They share a signature, because mypy limits the number of overloads."""


class Send(Protocol):
    """The signatures of `Channel.send`: the `type` of each packet, and its fields. The smallest need no class."""

    @overload
    def __call__(self, kind: Literal["hello"], **fields: Unpack[Hello]) -> None: ...
    @overload
    def __call__(self, kind: Literal["attached"], **fields: Unpack[Attached]) -> None: ...
    @overload
    def __call__(self, kind: Literal["wrapped_training"], **fields: Unpack[WrappedTraining]) -> None: ...
    @overload
    def __call__(self, kind: Literal["wrapped_program"], **fields: Unpack[WrappedProgram]) -> None: ...
    @overload
    def __call__(self, kind: Literal["crashed"], **fields: Unpack[Crashed]) -> None: ...
    @overload
    def __call__(self, kind: Literal["refused"], **fields: Unpack[Refused]) -> None: ...
    @overload
    def __call__(self, kind: Literal["mistake"], **fields: Unpack[Mistake]) -> None: ...
    @overload
    def __call__(self, kind: Literal["unfinished"], **fields: Unpack[Unfinished]) -> None: ...
    @overload
    def __call__(self, kind: Literal["mesh_worker"], **fields: Unpack[MeshWorker]) -> None: ...
    @overload
    def __call__(self, kind: Literal["worker_loop"], **fields: Unpack[WorkerLoop]) -> None: ...
    @overload
    def __call__(self, kind: Literal["mesh_request"], **fields: Unpack[MeshRequest]) -> None: ...
    @overload
    def __call__(self, kind: Literal["mesh_stop"], **fields: Unpack[MeshStop]) -> None: ...
    @overload
    def __call__(self, kind: Literal["rehearsal"], **fields: Unpack[Rehearsal]) -> None: ...
    @overload
    def __call__(self, kind: Literal["resume_arguments"], **fields: Unpack[ResumeArguments]) -> None: ...
    @overload
    def __call__(self, kind: Literal["note"], **fields: Unpack[Note]) -> None: ...
    @overload
    def __call__(self, kind: Literal["warning"], **fields: Unpack[PatchWarning]) -> None: ...
    @overload
    def __call__(self, kind: Literal["protection"], **fields: Unpack[Protection]) -> None: ...
    @overload
    def __call__(self, kind: Literal["replica_use"], **fields: Unpack[ReplicaUse]) -> None: ...
    @overload
    def __call__(self, kind: Literal["keeper"], **fields: Unpack[KeeperRequest]) -> None: ...
    @overload
    def __call__(self, kind: Literal["progress"], **fields: Unpack[Progress]) -> None: ...
    @overload
    def __call__(self, kind: Literal["stepped"], **fields: Unpack[Stepped]) -> None: ...
    @overload  # since the previous packet
    def __call__(self, kind: Literal["optimizer_steps"], *, count: int) -> None: ...
    @overload
    def __call__(self, kind: Literal["pace"], **fields: Unpack[Pace]) -> None: ...
    @overload
    def __call__(self, kind: Literal["nonfinite"], *, step: int | None, mismatch: bool) -> None: ...
    @overload
    def __call__(self, kind: Literal["batches"], **fields: Unpack[Batches]) -> None: ...
    @overload
    def __call__(self, kind: Literal["batch_digest"], **fields: Unpack[BatchDigest]) -> None: ...
    @overload
    def __call__(self, kind: Literal["nonfinite_streak"], **fields: Unpack[NonFiniteStreak]) -> None: ...
    @overload
    def __call__(self, kind: Literal["data_mode"], **fields: Unpack[DataMode]) -> None: ...
    @overload
    def __call__(self, kind: Literal["loop"], **fields: Unpack[Loop]) -> None: ...
    @overload
    def __call__(self, kind: Literal["member"], **fields: Unpack[Member]) -> None: ...
    @overload
    def __call__(self, kind: Literal["quorum"], **fields: Unpack[Quorum]) -> None: ...
    @overload
    def __call__(self, kind: Literal["commit"], **fields: Unpack[Commit]) -> None: ...
    @overload
    def __call__(self, kind: Literal["torchft_error"], **fields: Unpack[TorchftError]) -> None: ...
    @overload
    def __call__(self, kind: Literal["activity"], **fields: Unpack[Activity]) -> None: ...
    @overload
    def __call__(self, kind: Literal["flight_records"], **fields: Unpack[FlightRecords]) -> None: ...
    @overload
    def __call__(self, kind: Literal["sync_failed"], **fields: Unpack[SyncFailure]) -> None: ...
    @overload
    def __call__(self, kind: Literal["confirm"], **fields: Unpack[Confirm]) -> None: ...
    @overload
    def __call__(self, kind: Literal["final_save"], **fields: Unpack[FinalSaveCall]) -> None: ...
    @overload
    def __call__(self, kind: Literal["weights"], **fields: Unpack[Weights]) -> None: ...
    @overload
    def __call__(self, kind: Literal["transfer"], **fields: Unpack[Transfer]) -> None: ...
    @overload
    def __call__(self, kind: Literal["can_save"], **fields: Unpack[CanSave]) -> None: ...
    @overload
    def __call__(self, kind: Literal["checkpoint"], **fields: Unpack[Checkpoint]) -> None: ...
    @overload
    def __call__(self, kind: Literal["storage"], **fields: Unpack[Storage]) -> None: ...
    @overload
    def __call__(self, kind: Literal["jit"], **fields: Unpack[Jit]) -> None: ...
    @overload
    def __call__(self, kind: Literal["can_pause"], **fields: Unpack[CanPause]) -> None: ...
    @overload
    def __call__(self, kind: Literal["paused"], **fields: Unpack[Paused]) -> None: ...
    @overload
    def __call__(self, kind: Notice) -> None: ...
    def __call__(self, *args: Any, **kwargs: Any) -> None: ...  # tests need it for `typing.get_overloads`
