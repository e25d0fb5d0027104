"""Lists every patch, and warns about untested versions and failed patches. Importable without torch."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from slurm_ft.train.notices import log_warning, warn
from slurm_ft.train.patches.versions import (
    AT_RISK,
    SUPPORTED_VERSIONS,
    UNKNOWN,
    describe_supported,
    find_version,
    untested_warning,
)


class Patch(NamedTuple):
    """A change to another package, or a dependency on its internals.

    Attributes:
        package: The package's import name.
        target: What is patched in that package. It names each replaced function.
        reason: What the patch does.
        without: What goes wrong without the patch.
        required: Whether a failure raises after the warning, because training must not continue without the patch.
    """

    package: str
    target: str
    reason: str
    without: str
    required: bool = False

    @property
    def names(self) -> list[str]:
        return re.findall(r"\w+", self.target)


_python = partial(Patch, package="python")
"""The package "python" stands for the standard library."""
_torch = partial(Patch, package="torch")
_torchft = partial(Patch, package="torchft")
_torchtitan = partial(Patch, package="torchtitan")

PATCHES = {
    "audit_hook": _python(
        target="sys.addaudithook",
        reason="Observes which files the program opens, renames and removes, and which variables it sets.",
        without="files are not pinned, and a restart may overwrite checkpoints",
    ),
    "spawned_children": _python(
        target="multiprocessing.spawn.get_preparation_data, multiprocessing.util.spawnv_passfds",
        reason="Lets spawned processes, such as DataLoader workers, dump their stacks, read the pinned copies and "
        "outlive a preemption's signal. The same holds for the children of a fork server.",
        without="a hang does not show where spawned processes are, a restart reads edited files in them, and a "
        "preemption kills them",
    ),
    "worker_threads": _python(
        target="multiprocessing's BaseProcess._bootstrap",
        reason="Keeps SIGTERM from the threads that a spawned process starts on import. Only where a preemption sends "
        "it to all processes.",
        without="a preemption can kill DataLoader workers before their rank has saved",
    ),
    "worker_children": _python(
        target="subprocess.Popen.__init__, os.system, os.posix_spawn, os.posix_spawnp",
        reason="Lets SIGTERM reach the programs that a DataLoader worker starts. Only where a preemption sends it to "
        "all processes.",
        without="a dataset that terminates a program of its own and waits for it hangs",
    ),
    "default_fork": _python(
        target="multiprocessing's default start method",
        reason="Keeps `fork` as the default in the processes of a mesh. Only since Python 3.14.",
        without="DataLoader workers cannot use a class from the client's script",
    ),
    "pinned_reads": _python(
        target="builtins.open, io.open, tokenize._builtin_open, SourceFileLoader.get_code",
        reason="Serves pinned copies. Only in a restart, and not with `--no-pin-files`.",
        without="a restart picks up edits",
    ),
    "deleted_files": _python(
        target="os.stat, os.lstat, os.access",
        reason="Shows a pinned file that has been deleted. Only in a restart that has such a file.",
        without="a restart misses a pinned file that has been deleted",
    ),
    "python_seeds": _python(
        target="random.Random.__init__",
        reason="Gives the program's unseeded generators the same seeds in every attempt.",
        without="an unseeded script draws other random numbers after a restart",
    ),
    "locks": _python(
        target="os.open",
        reason="Records the lock files of torch's extension builds and of filelock.",
        without="a restart waits forever for the lock of a killed rank",
    ),
    "shared_memory": _python(
        target="multiprocessing's BaseProcess.start, register, unregister and shm_open",
        reason="Records the rank's workers, and the shared memory and semaphores that it creates.",
        without="a killed rank's files stay in /dev/shm",
    ),
    "variables": _python(
        target="os.environ.__getitem__ and __iter__",
        reason="Observes which variables the program reads, to confirm a guessed layout and to learn imports.",
        without="a wrong layout is not corrected, and restarts behind a wrapper are slower",
    ),
    "exits": _python(
        target="os._exit, os.execv, os.execve",
        reason="Notices a successful end without a return. Only behind a wrapper or with a preset.",
        without="a success through these functions counts as a failure behind a wrapper or with a preset",
    ),
    "sys_exit": _python(
        target="sys.exit and Quitter.__call__, which is the built-in exit",
        reason="Notices a failure after `optimizer.steps` has begun, without slurm-ft or with `--no-hooks`.",
        without="a script that fails in its loop would write a final model",
    ),
    "excepthook": _python(
        target="sys.excepthook",
        reason="Reports an uncaught exception to the agent, and starts a just-in-time checkpoint.",
        without="a survivor may exit before it has saved",
    ),
    "mpi_world": Patch(
        package="mpi4py",
        target="MPI.COMM_WORLD",
        reason="Notices the first read of it, in a replica of several ranks.",
        without="ranks that take their number from MPI train separate models, with only a warning",
    ),
    "numpy_seeds": Patch(
        package="numpy",
        target="numpy.random.bit_generator.randbits",
        reason="Gives unseeded generators the same seeds in every attempt.",
        without="an unseeded script draws other random numbers after a restart",
    ),
    "updates": _torch(
        target="one global hook before optimizer steps, and with a preset one after them",
        reason="Counts training steps.",
        without="slurm-ft sees no progress unless the program reports it",
    ),
    "new_optimizers": _torch(
        target="Optimizer.__init__",
        reason="Tells a training from the other programs of a wrapper script, before its first update.",
        without="a wrapper may hide that the training has died at its start",
    ),
    "saves": _torch(
        target="torch.save, safetensors.torch.serialize_file",
        reason="Observes which checkpoints the program writes.",
        without="a restart that starts over may overwrite the program's checkpoints",
    ),
    "loads": _torch(
        target="torch.load, UntypedStorage.from_file, safetensors.torch.safe_open",
        reason="Observes whether the program has loaded a checkpoint.",
        without="slurm-ft cannot tell whether a restarted program resumed or started over",
    ),
    "replica_store": _torch(
        target="TCPStore.__init__ and the env:// rendezvous handler",
        reason="Has rank 0 serve the store at MASTER_PORT once the ranks need it, in place of torchrun's agent.",
        without="a torchft Manager finds no store",
    ),
    "signed_objects": _torch(
        target="_pickler and _unpickler of distributed_c10d",
        reason="Signs the object collectives that slurm-ft starts, as for a checkpoint, and all those of `titan`.",
        without="ranks unpickle unsigned values from their process group",
    ),
    "ddp_teardown": _torch(
        target="DistributedDataParallel.__init__",
        reason="Releases the process group after the reducer.",
        without="a rank that uses gloo can deadlock when it frees its model",
    ),
    "ddp_tracking": _torch(
        target="DistributedDataParallel.__init__",
        reason="Records which parameters must be equal in all ranks of a replica.",
        without="diverged ranks within a replica go unnoticed",
    ),
    "worker_sigterm": _torch(
        target="torch.utils.data._utils.signal_handling._set_worker_signal_handlers",
        reason="Keeps a data loader's workers alive where a preemption sends SIGTERM to all processes.",
        without="a rank can fail at the start of the grace time, before it has saved",
    ),
    "uncompiled_hooks": _torch(
        target="torch._C._dynamo.eval_frame.set_code_exec_strategy",
        reason="Keeps torch.compile from tracing the hooks that pin files and seed generators.",
        without="compilation takes longer if a compiled function opens a file",
    ),
    "torch_seed": _torch(
        target="torch.default_generator",
        reason="Gives the CPU's default generator the same seed in every attempt.",
        without="an unseeded script draws other random numbers after a restart",
    ),
    "gpu_seeds": _torch(
        target="torch.cuda._lazy_call",
        reason="Gives the GPUs' default generators the same seeds in every attempt.",
        without="an unseeded script draws other random numbers on the GPU after a restart",
    ),
    "nccl_errors": _torch(
        target="_new_process_group_helper and ProcessGroup.split_group",
        reason="Turns off torch's handling of NCCL errors. slurm-ft ends the rank instead, once it has saved.",
        without="torch may end a survivor before it has written its just-in-time checkpoint",
    ),
    "nccl2_device": _torch(
        target="ProcessGroupNCCL2.__init__",
        reason="Binds torchft's group to the rank's current GPU. Only from torch 2.16 on.",
        without="torchft's group may be bound to another rank's GPU, and cannot connect",
    ),
    "sequence_numbers": _torch(
        target="_set_sequence_number_for_group of ProcessGroupGloo and ProcessGroupNCCL",
        reason="Skips a call of torchft's that does nothing.",
        without="each rank warns that this function is deprecated",
    ),
    "env_rendezvous": _torch(
        target="the env:// rendezvous handler",
        reason="Gives each init_process_group() its own prefix in the replica's store.",
        without="a second init_process_group() can read stale addresses and hang",
    ),
    "file_rendezvous": _torch(
        target="the file:// rendezvous handler",
        reason="Gives each replica and attempt its own rendezvous file.",
        without="ranks can read the addresses of a killed rank or of another replica",
    ),
    "set_timeout": _torch(
        target="torch.distributed.set_timeout",
        reason="Adds this function to torch 2.13, for `titan`.",
        without="torchtitan fails after its first training step",
        required=True,
    ),
    "microbatches": _torch(
        target="the pipeline schedule's step",
        reason="Accepts inputs that are already split into microbatches on torch 2.13, for `titan`.",
        without="pipeline parallelism fails",
        required=True,
    ),
    "optimizer_hook_order": _torch(
        target="Optimizer._optimizer_step_post_hooks",
        reason="Commits the kept state of `titan` before torchft's hook waits for peers.",
        without="the keeper can hold a state whose step count does not match its weights",
        required=True,
    ),
    "grad_scaler": _torch(
        target="GradScaler.scale, unscale_ and step",
        reason="Lets ReplicatedOptimizer average gradients before the overflow check, and replicate the scale.",
        without="replicas skip different steps and use different loss scales",
        required=True,
    ),
    "schedulers": _torch(
        target="__init__ of LRScheduler, SequentialLR, ChainedScheduler and ReduceLROnPlateau",
        reason="Lets ReplicatedOptimizer find the schedulers that are built on its optimizers.",
        without="a scheduler outside `extra` starts over after a restart",
        required=True,
    ),
    "backward_passes": _torch(
        target="torch.autograd._engine_run_backward",
        reason="Lets ReplicatedOptimizer and DiLoCo see whether a backward pass comes before or after their step.",
        without="replicas clip their own gradients, and a late backward pass or update goes unnoticed",
    ),
    "clipping": _torch(
        target="clip_grad_norm_, clip_grad_value_ and get_total_norm, and FSDP1's clip_grad_norm_",
        reason="Lets ReplicatedOptimizer average the gradients of several replicas before they are clipped.",
        without="replicas clip their own gradients, unless the script calls average_gradients() first",
    ),
    "loss_scaling": _torch(
        target="GradScaler._lazy_init_scale_growth_tracker",
        reason="Tells the Manager of a torchft script that a loss scaler handles non-finite gradients.",
        without="an overflow before a commit vote counts as a fault",
    ),
    "loader_prefetch": _torch(
        target="DataLoader.__iter__",
        reason="Discards the batches that workers prefetched from a StepSampler before a heal.",
        without="a restarted replica trains batches of earlier steps",
    ),
    "model_inputs": _torch(
        target="Module.__call__ and _BaseDataLoaderIter.__next__",
        reason="With several replicas, observes the batches of a few steps. It is removed before each forward pass.",
        without="replicas that train the same batches go unnoticed",
    ),
    "subclasses": _torchft(
        target="Manager, DistributedDataParallel, DiLoCo and LocalSGD",
        reason="Replaces them with the subclasses in slurm_ft.train.ft and slurm_ft.train.local_sgd.",
        without="commits are not fenced against network partitions, and a dead peer can crash or stall a rank",
    ),
    "manager_tracking": _torchft(
        target="Manager.__init__, and ProcessGroup.configure or reconfigure",
        reason="Applies the run's timeouts, and tracks the members and connections of each quorum.",
        without="a rank waits for the process group timeout when a peer's node is lost",
    ),
    "quorum_handles": _torchft(
        target="ProcessGroup.reconfigure",
        reason="Detects a Lighthouse that is too old for the ranks of a nightly build.",
        without="replicas cannot connect",
        required=True,
    ),
    "manager_detection": _torchft(
        target="Manager.__init__",
        reason="Detects that a submitit function uses torchft.",
        without="the submitit plugin cannot stop a replica before it joins a quorum",
        required=True,
    ),
    "quorum_hooks": _torchft(
        target="ManagerClient._quorum and Manager._apply_pending_state_dict",
        reason="Adds the state's lineage to quorum requests, and counts heals.",
        without="two results of one sync step can both survive a network partition",
        required=True,
    ),
    "stable_replica_id": _torchft(
        target="torchft.manager.uuid",
        reason="Keeps a replica's ID across restarts on the same node.",
        without="the quorum after a restart waits for the old heartbeat to expire",
    ),
    "store_client": _torchft(
        target="process_group.create_store_client",
        reason="Connects to a quorum's store in short tries that can be aborted.",
        without="a rank can wait for a dead replica's store beyond its timeout",
    ),
    "store_address": _torchft(
        target="process_group.socket",
        reason="Advertises the store of each quorum at the rank's address, and not under its hostname. From 0.3 on.",
        without="replicas cannot connect where hostnames do not resolve, as between Kubernetes pods",
    ),
    "timer_cleanup": _torchft(
        target="process_group.context_timeout",
        reason="Cancels the abort timer of an NCCL collective that raises.",
        without="after one failure, stale timers abort one healthy process group after another",
    ),
    "abort_error": _torchft(
        target="ProcessGroupWrapper.parent",
        reason="Makes a collective on an aborted process group name the abort.",
        without="a survivor logs an AssertionError, as if the script had a bug",
    ),
    "nccl_setup": _torchft(
        target="ProcessGroupNCCL._create_pg and abort",
        reason="Turns off torch's error handling between replicas, makes the setup abortable, and relays aborts.",
        without="torch's NCCL watchdog can kill a rank when a peer dies",
    ),
    "gloo_setup": _torchft(
        target="ProcessGroupGloo._create_pg",
        reason="Makes the setup of a gloo group between replicas abortable.",
        without="a rank waits for five process group timeouts if a peer fails while they connect",
    ),
    "launch_order": _torchft(
        target="Manager.start_quorum",
        reason="Waits for the quorum if a replica of several ranks uses NCCL, so that they launch in one order.",
        without="collectives within and between replicas can deadlock",
    ),
    "abortable_work": _torchft(
        target="ProcessGroupGloo._wrap_work",
        reason="Stops waiting for a collective once its process group is aborted.",
        without="a partly sent collective blocks until the process group timeout",
    ),
    "deferred_server": _torchft(
        target="manager.ManagerServer and manager.ManagerClient",
        reason="Holds back the heartbeats of a restarted replica until it is ready to join a quorum.",
        without="healthy replicas wait while a restarted one loads, compiles and fetches its state",
    ),
    "progress_timeout": _torchft(
        target="the process group's _wrap_work, _opts_hook and _run_context",
        reason="Replaces the fixed timeout of a collective with a limit on the time without progress.",
        without="a slow replica or a long state transfer can fail every sync step",
    ),
    "one_stream": _torchft(
        target="_ManagedWork._work",
        reason="Keeps the callbacks of an all-reduce in the caller's stream.",
        without="on ROCm, the backward pass may wait for each all-reduce between replicas",
    ),
    "ddp_hook": _torchft(
        target="DistributedDataParallel._comm_hook",
        reason="Finishes the backward pass after a failed all-reduce.",
        without="a peer that dies during an all-reduce crashes a rank",
    ),
    "first_error_only": _torchft(
        target="Manager._logger.exception",
        reason="Logs only the first traceback of a sync step, and none for an abort or a peer's exit.",
        without="a dead peer causes one traceback per parameter",
    ),
    "dump_path": _torchft(
        target="Manager._update_fr_path",
        reason="Puts the quorum into the name of a flight recorder dump, and creates no directory for it.",
        without="no new quorum commits while the file system is full or stalled",
    ),
    "http_address": _torchft(
        target="HTTPTransport.address",
        reason="Advertises an address that peers can reach instead of the hostname.",
        without="healing fails where hostnames do not resolve, as between Kubernetes pods",
    ),
    "state_writes": _torchft(
        target="recv_checkpoint, _apply_pending_state_dict, before_prefetch, restore_parameters and _perform_sync",
        reason="Marks the kept state as inconsistent before torchft writes to it.",
        without="a restarted rank can resume from partly written weights",
        required=True,
    ),
    "sync_retry": _torchft(
        target="_step_post_hook of DiLoCo and LocalSGD, and _clear_local_parameters",
        reason="Retries a failed sync step with the locally trained weights, and lets a restarted replica heal early.",
        without="all replicas lose a sync interval when one dies during a sync step",
        required=True,
    ),
    "shared_weights": _torchft(
        target="the state function that each DiLoCo fragment registers",
        reason="Sends and receives the shared weights in place.",
        without="all replicas wait for several copies of the weights when one rejoins",
    ),
    "fragment_sync": _torchft(
        target="DiLoCo's _save_grads, _average_grads, _save_local_parameters, restore_parameters and _merge_parameters",
        reason="Uploads the shared weights once per sync step, and reduces the pseudo-gradients in buckets.",
        without="this rank's all-reduces do not match those of its peers",
        required=True,
    ),
    "status_page": _torchft(
        target="the Lighthouse status page",
        reason="Reads the live replicas from HTML, because torchft has no API for them.",
        without="a quorum can commit without a live peer that has a newer state",
    ),
    "synchronous_quorum": _torchtitan(
        target="TorchFTManager.__init__",
        reason="Gets the quorum before the forward pass instead of in a background thread.",
        without="a donor can crash, because it reads weights for a peer while FSDP gathers them",
    ),
    "peer_state": _torchtitan(
        target="TorchFTCheckpointManager.__init__ and TrainingEngine.optim_step",
        reason="Sends healing peers the current state, without a collective.",
        without="a healed replica gets the initial learning rate or keeps its own step, and diverges",
        required=True,
    ),
    "cpu_device": _torchtitan(
        target="tools.utils.device_module",
        reason="Substitutes the CPU on a node without an accelerator.",
        without="torchtitan fails without a GPU",
        required=True,
    ),
    "token_buffers": _torchtitan(
        target="HuggingFaceTextDataset.state_dict and ChatDataset.state_dict",
        reason="Copies the token buffers into the state, for `titan`. Only with 0.3.",
        without="a data loader with workers can repeat a document after a restart",
    ),
    "loss_reporting": _torchtitan(
        target="MetricsProcessor.log or log_async",
        reason="Captures the loss of `titan`, and skips training steps that a heal discards.",
        without="the run's status shows no loss",
    ),
    "metric_loggers": _torchtitan(
        target="MetricsProcessor._build_metric_logger",
        reason="Writes the metrics of all attempts of `titan` to one directory. Only with 0.3 and 0.4.",
        without="TensorBoard shows each attempt as a separate run",
    ),
    "split_step": _torchtitan(
        target="TrainingEngine.forward_backward, OptimizersContainer.zero_grad and MetricsProcessor.reset",
        reason="Lets `titan` check, average and commit a gradient between the backward pass and the update.",
        without="replicas train different models",
        required=True,
    ),
    "stock_clipping": _torchtitan(
        target="clip_grad_norm_",
        reason="Lets `titan` clip a gradient while it waits for the vote. Only with 0.3.",
        without="`titan` cannot apply a gradient",
        required=True,
    ),
    "checkpoint_hooks": _torchtitan(
        target="private methods of CheckpointManager",
        reason="Saves at sync steps only, adds data positions and outer momentum, and hides an unfinished model.",
        without="`titan` cannot resume correctly from torchtitan's checkpoints",
        required=True,
    ),
    "config_parser": _torchtitan(
        target="ConfigManager._load_config",
        reason="Applies torchtitan's command-line options to the config that `titan` has prepared. Only with 0.3.",
        without="`titan` cannot start",
        required=True,
    ),
    "streaming_state": Patch(
        package="datasets",
        target="IterableDataset.load_state_dict",
        reason="Makes state_dict() return the loaded position before the next read, for `titan`.",
        without="a rarely sampled source of an interleaved loader repeats data after a second restart",
    ),
    "streaming_restart": Patch(
        package="datasets",
        target="IterableDataset.__iter__",
        reason="After a resume through a `StatefulDataLoader`, applies the loaded position to that epoch only.",
        without="each later epoch skips the same batches, unless the script calls set_epoch",
    ),
    "datasets_settings": Patch(
        package="datasets",
        target="datasets.config",
        reason="Applies the cache directory of a `titan` rank that was forked from the zygote.",
        without="datasets fails on nodes with a read-only home",
    ),
    "torchrun": _torch(
        target="torchrun's launch_agent",
        reason="Starts the launcher's processes as ranks of the replica.",
        without="the launcher's ranks are not observed, and it cannot use spare nodes",
    ),
    "accelerate": Patch(
        package="accelerate",
        target="prepare_multi_gpu_env, prepare_deepspeed_cmd_env and prepare_simple_launcher_cmd_env",
        reason="Starts the launcher's processes as ranks of the replica.",
        without="the launcher's ranks are not observed, and it cannot use spare nodes",
    ),
    "deepspeed": Patch(
        package="deepspeed",
        target="launcher.runner.main",
        reason="Starts the launcher's processes as ranks of the replica.",
        without="the launcher's ranks are not observed, and it cannot use spare nodes",
    ),
    "trainer": Patch(
        package="transformers",
        target="Trainer.train. During it: call_event, training_step, get_batch_samples, get_resumed_dataloader or "
        "skip_first_batches, _clip_grad_norm, clip_grad_norm_, _get_grad_norm, _get_learning_rate, "
        "_save_checkpoint, save_model, _save_optimizer_and_scheduler, _load_best_model, and step of the "
        "optimizer, the scheduler and a DeepSpeed engine",
        reason="Reports progress, saves on request and resumes. If the loop has the hooks, saves after a failure.",
        without="after a failure the script restarts from its own last checkpoint, and `stop` saves nothing",
    ),
    "lightning": Patch(
        package="lightning",
        target="Trainer.fit and Strategy.setup_optimizers. During it: _run_stage, _run_sanity_check, "
        "_call_callback_hooks, _call_lightning_module_hook, setup_data, advance, backward, optimizer_step, "
        "update_lr_schedulers, update_train_step_metrics, save_checkpoint, load_checkpoint, file_exists, "
        "_swap_models, on_train_epoch_start of SWA and fine-tuning callbacks, "
        "and __iter__, __next__ and reset of its loaders",
        reason="Reports progress, saves on request and resumes. If the loops have the hooks, saves after a failure.",
        without="after a failure the script restarts from its own last checkpoint, and `stop` saves nothing",
    ),
    "csv_logs": Patch(
        package="lightning",
        target="CSVLogger.log_metrics, and its writer's log_metrics, save and _check_log_dir_exists",
        reason="Keeps the rows of earlier attempts, and writes each row at once.",
        without="a restart deletes metrics.csv",
    ),
    "wandb_runs": Patch(
        package="wandb",
        target="wandb.init",
        reason="Gives each run an ID of its own that a restart continues, and skips the steps already logged offline.",
        without="consecutive runs share one ID, and the curves of an offline run repeat steps after a restart",
    ),
}

_checked: set[str] = set()


def check_version(package: str) -> None:
    """Warns once if this process has imported an untested version of `package`."""
    if package not in SUPPORTED_VERSIONS or package not in sys.modules or package in _checked:
        return
    _checked.add(package)
    text = untested_warning(package, find_version(package))
    if text and package in AT_RISK:
        warn(package, text)
    elif text:  # most runs have another version of these packages, so only a failed patch is worth a status line
        log_warning(text)


@contextlib.contextmanager
def applying(name: str) -> Iterator[None]:
    """Guards the code that applies the patch `name`, as a context manager or decorator.

    An exception in that code causes one warning per process, and propagates only if the patch is required.
    """
    patch = PATCHES[name]
    check_version(patch.package)
    try:
        yield
    except Exception as error:
        cause = f"{type(error).__name__}: {error}".splitlines()[0][:300]
        failure = f"{patch.without}: the patch of {patch.target.partition('. ')[0]} failed"
        if patch.package in SUPPORTED_VERSIONS:
            failure += f" with {patch.package} version {find_version(patch.package) or UNKNOWN}"
            cause += f"; supported: {describe_supported(patch.package)}"
        warn(name, f"{failure} ({cause})")
        if patch.required:
            raise
