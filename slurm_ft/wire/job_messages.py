"""The messages between the controller and a joined job's `slurm-ft join`. They use the agents' channel (channel.py)."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

StepWish = Literal["run", "terminate", "kill"]


class JobOffer(TypedDict):
    """What a job brings. `session` is the ID of the run's session against which it has checked itself."""

    session: str
    job_id: str
    task: str
    hosts: list[str]
    cpus_per_host: int
    age: float  # seconds for which it has held its nodes for this run
    ends: float | None  # the Unix time of its time limit
    restarts: int


class StepResult(TypedDict):
    """The fields of `launch.base.Ended`."""

    code: int | None
    what: str
    unanswered: bool


class LeaveRequest(TypedDict):
    cause: str  # a LeaveCause
    why: str
    within: float
    is_signaled: bool


class JobReport(TypedDict):
    """A job's heartbeat."""

    type: Literal["job"]
    epoch: NotRequired[int]
    id: str
    offer: JobOffer
    is_checked: bool  # it has found that it fits the `JobTerms`
    problem: NotRequired[tuple[str, str]]  # the error and the hint, if it does not fit
    steps: dict[str, StepResult | None]  # by name; None while one runs
    leave: NotRequired[LeaveRequest]


class NodeTraits(TypedDict):
    """What the ranks get from a node and their job step."""

    platform: str  # `cuda`, `rocm`, or '' if they see no GPU
    gpus: int
    vni: str  # the one that libfabric takes on Slingshot, or '' if Slurm has given none
    nccl_uses_tcp: bool


class Listener(TypedDict):
    """Answers probes on one network of a peer."""

    network: str  # the interface's name
    entry: str  # see `state_network.listen`
    is_for_nccl: bool  # only NCCL_SOCKET_IFNAME names it


class Peer(TypedDict):
    """A node of a replica."""

    host: str
    traits: NodeTraits
    listeners: list[Listener]
    addresses: list[str]  # of all its interfaces
    state_address: str  # '' if the state takes the route to the controller


class JobTerms(TypedDict):
    """What a job must have in common with the run's replicas, and can only learn from the controller."""

    versions: dict[str, str | None]  # by package
    peers: list[Peer]  # a few
    uses_gloo: bool | None  # between the replicas; None until one has created its Manager


class StepOrder(TypedDict):
    replica: int
    step: int
    hosts: list[str]
    wish: StepWish
    have_agents_exited: bool


class JobOrders(TypedDict):
    """The reply to a `JobReport`. It has one kind of answer, or none while the terms are being gathered."""

    type: Literal["job_orders"]
    epoch: NotRequired[int]
    terms: NotRequired[JobTerms]  # it has not joined yet
    steps: NotRequired[dict[str, StepOrder]]  # it has joined. Job steps that are not listed must be killed
    has_trained: NotRequired[bool]  # comes with `steps`
    refusal: NotRequired[tuple[str, str]]  # an error and a hint
    departure: NotRequired[tuple[str, str, bool]]  # it has left: the LeaveCause, the message, and `has_trained`
    is_other_session: NotRequired[bool]
    run_code: NotRequired[int]  # the run has ended with this exit code
