"""The contents of the API pages: the names that users need, in the order in which they need them.

A listed name is a stable interface: programs that use it must work with the next release.
"""

from __future__ import annotations

from typing import NamedTuple


class Name(NamedTuple):
    """A function, a class or a module. Lists are separated by spaces.

    Attributes:
        path: The import path below `slurm_ft`.
        methods: The methods to show. List an inherited method under one class, and give the other classes a `note`.
        only: The attributes to show. Default: all that are documented.
        without: The attributes to leave out.
        constructor: Whether users create instances themselves.
        note: A paragraph after the docstring.
        text_only: Show only the docstring, as the text of the section.
    """

    path: str
    methods: str = ""
    only: str = ""
    without: str = ""
    constructor: bool = True
    note: str = ""
    text_only: bool = False


class Page(NamedTuple):
    title: str
    introduction: str
    sections: dict[str, list[Name]]


def received(path: str, methods: str = "", *, only: str = "", without: str = "", note: str = "") -> Name:
    """Describes a class whose instances slurm-ft returns or raises, so that its constructor is internal."""
    return Name(path, methods, only, without, constructor=False, note=note)


TRAINING = Page(
    "Training API",
    "A training script calls these functions and classes. For complete programs, see [replicas](replicas.md) and\n"
    "[your own loop](own-loop.md).",
    {
        "Progress": [Name("train.report"), Name("train.report_phase")],
        "Checkpoints": [
            Name("train.on_save"),
            Name("train.last_save"),
            received("train.LastSave"),
            Name("train.save_requested"),
            Name("train.saved"),
        ],
        "Replicas": [
            Name(
                "train.ReplicatedOptimizer",
                "steps current_step zero_grad step average_gradients average_metrics save load state_dict "
                "load_state_dict",
            ),
            Name("train.global_rank"),
            Name("train.global_world_size"),
            Name("train.GlobalBatchLoader"),
            Name("train.StreamLoader"),
            Name("train.StepSampler", "batch"),
        ],
        "Keeping state across restarts": [
            Name("train.kept", text_only=True),
            Name("train.keep"),
            received("train.kept.Kept", "restore step batches begin commit close", only="count epoch active"),
            received("train.kept.Restored"),
        ],
        "Subclasses of torchft": [
            Name(
                "train.ft.Manager",
                "start_quorum allreduce should_commit report_error receive_in_place shutdown",
                only="heals committed members catching_up warming_up computes_before_quorum checks_gradients",
            ),
            Name("train.local_sgd.DiLoCo"),
            Name("train.local_sgd.LocalSGD"),
            Name("train.ft.DistributedDataParallel"),
            Name("train.ft.PeerTransport", only="bytes_received trusted pickles_state"),
            Name("train.ft.own_address"),
        ],
    },
)

RUNS = Page(
    "Runs API",
    "These classes submit runs, control them and read their results. For an example, see\n"
    "[Submitting from Python](jobs.md#submitting-from-python).",
    {
        "Clusters and runs": [
            Name("Cluster", "submit allocate launch"),
            received("Run", "attach status wait result report logs events replace stop cancel"),
        ],
        "Specification": [
            Name("RunSpec", "validate to_json from_json", without="stage"),
            Name("ReplicaSpec"),
            Name("HostSpec"),
            Name("Policy", without="restarts_unreported extends_saves"),
            Name("Budget"),
            Name("core.spec.Lighthouse"),
            Name("core.preset.Preset", without="is_set"),
        ],
        "submitit parameters": [Name("submitit_plugin.executor.SlurmFTExecutor", text_only=True)],
        "Results": [
            received(
                "observe.status.RunStatus",
                "state age elapsed",
                without="note queued queue_error never_ran is_mesh missed",
            ),
            received("observe.status.ReplicaRow"),
            received("observe.status.JobRow"),
            received(
                "observe.report.Report",
                only="status training goodput incidents final_model checkpoints tokens steps skipped sessions resumes "
                "failures end_reason advice transfers jit_checkpoints moves out_of_sync nonfinite unhealthy "
                "past_stragglers damaged",
            ),
            received("observe.training.Training", only="step total_steps loss loss_step eta lost protection work"),
            received("observe.work.Work"),
            received("observe.lost_updates.LostUpdates", without="is_none"),
            received("observe.goodput.Goodput"),
            received(
                "observe.incidents.Incident",
                only="replica rank role host attempt failed cause what injected log traceback restart_level stages "
                "outcome why recovery_seconds recovered_in source source_step survivor_commits survivor_lost lost",
            ),
            received("observe.transfers.Transfer"),
            received("core.events.Event"),
        ],
        "Exceptions": [
            received("SlurmFTError"),
            received("RunFailed"),
            received("TryAgain"),
            received("Permanent"),
            received("LaunchError"),
            received("errors.UsageError"),
            received("errors.SpecError"),
            received("errors.RunFolderError"),
            received("errors.HostlistError"),
        ],
    },
)

LIKE_A_MESH = "work as in [`ProcessMesh`](#slurm_ftmeshprocessmesh)"
MESHES = Page(
    "Meshes and Monarch API",
    "For complete programs, see [Meshes](meshes.md) and [Monarch](monarch.md). `Actor`, `Allocation`, `ProcessMesh`,\n"
    "`current_rank` and `endpoint` can also be imported from `slurm_ft`.",
    {
        "Nodes and processes": [
            received("mesh.Allocation", "here local processes split release", only="hosts kind job_id name environ"),
            received(
                "mesh.ProcessMesh",
                "call call_one choose stream broadcast options spawn with_restore slice flatten split rename point "
                "rank on_failure restart states logs hosts stop",
            ),
            received("mesh.Options"),
            received("mesh.Action"),
            received("mesh.Extent", only="labels sizes size"),
            received("mesh.Point", "size"),
        ],
        "Actors": [
            Name("mesh.Actor"),
            Name("mesh.endpoint"),
            received(
                "mesh.ActorMesh",
                "stop",
                note=f"`slice`, `flatten`, `split`, `rename`, `point` and `rank` {LIKE_A_MESH}.",
            ),
            received(
                "mesh.Endpoint",
                "call",
                note=f"`call_one`, `choose`, `stream`, `broadcast` and `options` {LIKE_A_MESH},\n"
                "without the argument `function`.",
            ),
            received("mesh.Restore", "point"),
        ],
        "Results of calls": [
            received("mesh.Future", "get exception done cancel cancelled add_done_callback as_asyncio"),
            received("mesh.ValueMesh", "check item items values ok failed slice flatten"),
            received("mesh.Stream", "cancel"),
            received("mesh.Arrival", note="It has the methods of [`Future`](#slurm_ftmeshfuture)."),
        ],
        "Inside a process": [
            Name("mesh.as_rank"),
            Name("mesh.current_rank"),
            Name("mesh.current_mesh"),
            received(
                "mesh.MeshView",
                "torch_device_mesh communicator",
                without="region",
                note=f"`slice`, `flatten`, `split` and `rename` {LIKE_A_MESH}.",
            ),
            Name("mesh.context"),
            received("mesh.Context", only="rank mesh host address local_rank incarnation"),
            Name("mesh.lasting_memory"),
        ],
        "Exceptions": [
            received("mesh.MeshError"),
            received("mesh.ActorError"),
            received("mesh.SupervisionError"),
            received("mesh.MeshFailure", "report"),
            received("mesh.TrainingFinished"),
            received("mesh.CallTimeout"),
            received("mesh.RestoreError"),
            received("mesh.ResultError"),
            received("mesh.NotPicklable"),
            received("mesh.PayloadTooLarge"),
        ],
        "Monarch": [
            Name("monarch", text_only=True),
            Name("monarch.SlurmFTJob", "state replacement restart on_save report save last_save close"),
            received("monarch.Slot", "race"),
            Name("monarch.Team", "run of wait sync call_newest"),
            Name("monarch.Role", "setup ask ask_all"),
            Name("monarch.SyncedRole", "state_dict load_state_dict"),
            received("monarch.SlotLost"),
            received("monarch.JobEnded"),
        ],
    },
)

NATIVE = Page(
    "Native library API",
    "Training scripts do not need this API. In a mesh, start with\n"
    "[`lasting_memory`](api-meshes.md#slurm_ftmeshlasting_memory), which has an example.",
    {
        "Loading a library": [
            Name("native", text_only=True),
            Name("native.load"),
            Name("native.built"),
            received("native.Library", "describe device_count"),
            received("native.Feature"),
            received("native.Versions"),
        ],
        "Memory": [
            received("native.Memory", "create export adopt tensor view read write flag region dma_buf close"),
            Name("native.Region"),
            Name("native.dma_buf"),
            received("native.DmaBuf"),
        ],
        "Collectives": [
            Name("native.unique_id"),
            received("native.Communicator", "create all_reduce broadcast wait ready split shrink abort close"),
        ],
        "Probing a node": [Name("native.report"), received("native.Report", "lines"), Name("native.faults")],
        "Exceptions": [
            received("native.NativeError"),
            received("native.Aborted"),
            received("native.InvalidUse"),
            received("native.OutOfMemory"),
            received("native.PeerLost"),
            received("native.TimedOut"),
            received("native.Unavailable"),
            received("native.Unsupported"),
            received("native.Status"),
        ],
    },
)

PAGES = {"api-training.md": TRAINING, "api-runs.md": RUNS, "api-meshes.md": MESHES, "api-native.md": NATIVE}
