"""The data of the failure and checkpoint events, as this release writes it.

mypy checks the writers through `RecordEvent`.

The keys are a stored format: never rename one. Logs of other releases have other keys, so readers do not use these
types. SAVE_ASKED and SAVED are the agents' reports of the same names, which wire/protocol.py declares.

Common keys: `what` and `why` are descriptions for the user, `attempt` counts the starts of a replica's ranks, and `age`
is the number of seconds between an occurrence and its event.
"""

from collections.abc import Callable
from typing import Any, Literal, Never, NotRequired, Protocol, Required, TypedDict, Unpack, cast, overload

from slurm_ft.core.events import Kind

# --- Failures. `step` counts the job steps of a replica, and a mesh without a controller omits it ---------------------


class FailureDetails(TypedDict, total=False):
    age: float
    log: str
    train_step: int | None
    hung: bool
    link: bool  # its node cannot reach the other replicas
    parted: bool  # its weights have diverged
    nonfinite: bool
    signature: str  # identifies an error that has not ended its rank, for detecting a crash loop
    index: int  # the position of the reporting node in the replica
    n: int  # this and the following are those of `protocol.RankFailed`
    code: int | None
    signal: str | None
    traceback: str
    gpu: str
    oom: bool
    job_oom: bool
    injected: bool
    requested: bool
    refused: bool
    behind_wrapper: bool
    outside_training: bool


class RankFailed(FailureDetails):
    attempt: int
    rank: int | None  # None if no single rank is to blame
    host: NotRequired[str]
    what: str


class HangLocated(TypedDict):
    attempt: int
    what: str
    host: NotRequired[str]  # if it has all suspects
    rank: NotRequired[int]  # the first suspect
    log: NotRequired[str]


class HangExplained(TypedDict):
    attempt: int
    what: str


class NetworkTested(TypedDict):
    what: str
    hosts: NotRequired[list[str]]  # those at fault
    all_fail: NotRequired[bool]  # no pair can communicate


class AgentData(TypedDict, total=False):
    step: int
    index: int  # the position of its node in the replica
    host: Required[str]
    survivors_armed: bool  # the other nodes can write a just-in-time checkpoint


class AgentFailure(AgentData, total=False):
    what: Required[str]
    age: float
    evicted: bool  # this and `node` are those of `launch.base.Ended`
    node: str
    exited: bool  # the agent has ended, and its node has not failed


class StepExited(TypedDict, total=False):
    step: int
    code: Required[int | None]
    host: str
    what: Required[str]
    unanswered: bool  # this and the following are those of `launch.base.Ended`
    evicted: bool
    node: str


# --- Checkpoints. `step` is a training step ---------------------------------------------------------------------------


class SaveRequested(TypedDict):
    id: str
    why: str
    within: float  # seconds
    attempts: dict[str, int]  # by running replica
    replicas: list[int]  # those that have not finished
    hosts: dict[str, int]  # the number of nodes, by running replica
    repeats: NotRequired[int]


class SaveOutcome(TypedDict, total=False):
    """See `saves.SaveResult`."""

    complete: Required[bool]
    why: Required[str]
    step: int
    path: str
    unconfirmed: bool
    parts: dict[str, list[int | str]]


class SaveEnded(SaveOutcome):
    id: NotRequired[str]  # absent if a mesh refuses the request


class CheckpointWrite(TypedDict, total=False):
    """See `checkpoints.Checkpoint`. The log omits optional keys whose values are false or empty."""

    id: Required[str]
    attempt: Required[int]
    step: Required[int | None]
    final: bool | None
    shared: bool
    files: list[str] | None
    format: str
    # Only at its end:
    path: str
    absolute_path: str
    model: str
    overwritten: bool
    complete: bool
    error: str
    since: float  # the earliest Unix time at which the write may have begun
    requested: bool
    seconds: float
    sync_steps: int  # in the state that it holds, with several torchft replicas
    behind: bool  # the writer had fallen behind its peers, and one of them has saved a later step


class JitStarted(TypedDict):
    attempt: int
    round: int  # counts the checkpoints of the attempt, from 0


class JitOutcome(TypedDict, total=False):
    complete: Required[bool]
    seconds: float
    error: str
    in_memory: bool  # the keepers have it, and storage may not
    last_snapshot: bool  # it lacks the last steps before the stop
    lost: bool  # the keepers have not stored it
    missing: bool  # storage does not have all of it
    released: bool  # the keepers had to give their memory back


class JitState(JitOutcome, total=False):
    step: int | None
    bytes: int | None


class JitEnded(JitState):
    attempt: int | None
    round: NotRequired[int | None]


AgentFailureKind = Literal[Kind.AGENT_LOST, Kind.AGENT_UNREACHABLE, Kind.HOST_UNFIT]
CheckpointKind = Literal[Kind.CHECKPOINT_STARTED, Kind.CHECKPOINT_ENDED]
JitEndKind = Literal[Kind.JIT_ENDED, Kind.JIT_STORED]
UndeclaredKind = Literal[
    Kind.STEP_LAUNCHED, Kind.AGENT_JOINED, Kind.RANKS_STARTED, Kind.LAUNCHER, Kind.PROGRESSED, Kind.RANK_DONE,
    Kind.CLEARING, Kind.AGENT_CLEARED, Kind.AGENT_RECONNECTED, Kind.STEP_ENDING, Kind.HOST_REPLACED, Kind.DELAYED,
    Kind.PARKED, Kind.STRANDED, Kind.HOST_RETURNED, Kind.HOST_REMOVED, Kind.HOST_PLACED, Kind.HOST_FIT, Kind.HOST_SLOW,
    Kind.HOST_STEADY, Kind.HOST_DRAINED, Kind.HOST_RESUMED, Kind.MOVE_REQUESTED, Kind.MOVE_PROBED, Kind.MOVE_STARTED,
    Kind.MOVE_PAUSED, Kind.MOVE_ENDED, Kind.HEAD_STARTED, Kind.RUN_STARTED, Kind.CONTROLLER_STARTED, Kind.ADOPTED,
    Kind.STOP_REQUESTED, Kind.QUORUM_LOWERED, Kind.HELD_BACK, Kind.CUT_OFF, Kind.RUN_ENDED, Kind.SAVE_ASKED, Kind.SAVED,
    Kind.SAVE_PAUSED, Kind.SAVE_EXTENDED, Kind.MEMORY_SHORT, Kind.MEMORY_RELEASED, Kind.STATE_GIVEN_UP, Kind.PHASE,
    Kind.PHASES, Kind.QUORUM, Kind.COMMIT, Kind.COMMITS, Kind.PROGRESS, Kind.TORCHFT_ERROR, Kind.TRANSFER,
    Kind.NONFINITE, Kind.MEMBER, Kind.MEMBER_LEFT, Kind.BATCHES, Kind.DATA_MODE, Kind.SURVIVORS_TOLD, Kind.LAYOUT,
    Kind.PROTECTION, Kind.SEPARATE, Kind.WEIGHTS, Kind.INJECTED, Kind.KEEPER, Kind.NOTE, Kind.WEIGHTS_SAVED,
    Kind.LOOP, Kind.JOB_JOINED, Kind.JOB_REFUSED, Kind.JOB_LEAVING, Kind.JOB_LEFT, Kind.LEAVE_PAUSED,
    Kind.REPLICA_VACATED, Kind.REPLICA_PLACED, Kind.JOB_SUBMITTED, Kind.JOB_WITHDRAWN, Kind.SUBMISSION_FAILED,
    Kind.SUBMISSION_LIMIT, Kind.LOSS_ROSE, Kind.LOSS_SETTLED, Kind.ROLLBACK_STARTED, Kind.ROLLBACK_REFUSED,
    Kind.ROLLED_BACK,
]  # fmt: skip
"""All other kinds. With `Kind` in its place, a wrong call for a declared kind would match the overload for these."""


class RecordEvent(Protocol):
    """`record(kind, replica, **data)` records an event, like `Supervisor.record`."""

    @overload
    def __call__(self, kind: Literal[Kind.RANK_FAILED], replica: int, /, **data: Unpack[RankFailed]) -> None: ...
    @overload
    def __call__(self, kind: Literal[Kind.HANG_LOCATED], replica: int, /, **data: Unpack[HangLocated]) -> None: ...
    @overload
    def __call__(self, kind: Literal[Kind.HANG_EXPLAINED], replica: int, /, **data: Unpack[HangExplained]) -> None: ...
    @overload
    def __call__(self, kind: Literal[Kind.NETWORK_TESTED], replica: int, /, **data: Unpack[NetworkTested]) -> None: ...
    @overload
    def __call__(self, kind: AgentFailureKind, replica: int | None = None, /, **data: Unpack[AgentFailure]) -> None: ...
    @overload
    def __call__(self, kind: Literal[Kind.STEP_EXITED], replica: int, /, **data: Unpack[StepExited]) -> None: ...
    @overload
    def __call__(self, kind: Literal[Kind.SAVE_REQUESTED], /, **data: Unpack[SaveRequested]) -> None: ...
    @overload
    def __call__(self, kind: Literal[Kind.SAVE_ENDED], /, **data: Unpack[SaveEnded]) -> None: ...
    @overload
    def __call__(self, kind: CheckpointKind, replica: int, /, **data: Unpack[CheckpointWrite]) -> None: ...
    @overload
    def __call__(self, kind: Literal[Kind.JIT_STARTED], replica: int, /, **data: Unpack[JitStarted]) -> None: ...
    @overload
    def __call__(self, kind: JitEndKind, replica: int | None, /, **data: Unpack[JitEnded]) -> None: ...
    @overload
    def __call__(self, kind: UndeclaredKind, replica: int | None = None, /, **data: Any) -> None: ...
    @overload  # only `**` of a `dict[str, Any]` matches this one, such as an agent's report
    def __call__(self, kind: Kind, replica: int | None, /, *, forwarded: Never) -> None: ...
    def __call__(self, /, *args: Any, **kwargs: Any) -> None: ...  # tests need it for `typing.get_overloads`


def as_record(method: Callable[..., None]) -> RecordEvent:
    """Gives a method the signatures of `RecordEvent`, for mypy alone."""
    return cast(RecordEvent, method)
