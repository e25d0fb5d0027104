"""The ways to train with replicas, each with its real sync step. Only the passes and the storage are left out."""

import copy
import logging
from datetime import timedelta
from types import SimpleNamespace

import torch
import torchft

from slurm_ft.train.patches.torchft_internals import fragments
from slurm_ft.train.recovery.on_save import on_save, saved
from slurm_ft.train.replicas.local_sgd import DiLoCo
from slurm_ft.train.replicas.manager import Manager, PeerTransport
from slurm_ft.train.replicas.nonfinite import NonFiniteStreak
from slurm_ft.train.replicas.optimizer.replicated import ReplicatedOptimizer
from slurm_ft.train.replicas.optimizer.saving import Save
from slurm_ft.train.runtime import progress, timeouts
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.monitors.weights import LoadTracker, WeightMonitor
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.titan.backlog import Outlook
from slurm_ft.train.titan.per_step import PerStep
from slurm_ft.train.titan.save_agreement import SaveProposal
from slurm_ft.train.titan.sync import Contribution, SyncManager
from tests.simulations.virtual.edges import nothing
from tests.simulations.virtual.kernel import sleep, this_process
from tests.simulations.virtual.replicas.witness import LEARNING_RATE, MOMENTUM, PARAMETERS, Witness

CPU = torch.device("cpu")


class Loop:
    """One rank of a script with its own Manager. `train` runs until a vote, and returns whether that has committed."""

    def __init__(self, training, ranks):
        self.training = training
        self.script = training.script
        self.ranks = ranks
        self.info = RankInfo.from_environ()
        self.witness = this_process().witness = Witness(training, ranks)
        self.model = torch.nn.ParameterList([torch.zeros(1, dtype=torch.float64) for _ in range(PARAMETERS)])
        self.optimizer = torch.optim.SGD(self.model, LEARNING_RATE, MOMENTUM)
        self._is_compiled = False
        self.manager = self.connect()
        self.witness.watch(self.manager)
        if (self.info.replica, self.info.attempt) in self.script.own_errors and self.info.rank == self.script.nodes - 1:
            self._run_out_of_memory()
        if self.script.compares_weights:
            self._send_fingerprints()
        on_save(self.save, every=self.script.save_every or "")

    def _send_fingerprints(self):
        monitor = WeightMonitor(progress.channel().send, LoadTracker())
        monitor._schedule.record_cost = nothing  # real time must not decide which steps are compared
        monitor._is_replicated = lambda parameters: self.script.nodes == 1
        logging.getLogger("torchft_commits").addHandler(monitor)
        self.optimizer.register_step_pre_hook(lambda optimizer, *_: monitor.before_update(optimizer, 0))

    def create_manager(self, kind, optimizer, **options):
        """Returns a Manager whose heals transfer the model and `optimizer`."""

        def load(state):
            self.model.load_state_dict(state["model"])
            optimizer.load_state_dict(state["optimizer"])

        limits = {name: timedelta(seconds=seconds) for name, seconds in timeouts.default_timeouts().items()}
        group = torchft.ProcessGroupGloo if self.script.is_gloo else torchft.ProcessGroupNCCL
        manager = kind(
            pg=group(limits["process_group"]),
            load_state_dict=load,
            state_dict=lambda: {"model": self.model.state_dict(), "optimizer": optimizer.state_dict()},
            min_replica_size=self.script.min_replica_size or self.info.min_replicas,
            replica_id=f"replica_{self.info.replica}",
            checkpoint_transport=PeerTransport(limits["timeout"], this_process().host) if kind is SyncManager else None,
            **options,
        )
        if kind is SyncManager:
            self._attach(manager)
        return manager

    def _run_out_of_memory(self):
        def allreduce(*arguments, real=self.manager.allreduce, **options):
            if self.manager.current_step() >= 3:
                self.manager.wait_quorum()
                self.manager.report_error(RuntimeError("HIP error: out of memory"))
            return real(*arguments, **options)

        self.manager.allreduce = allreduce

    def _attach(self, manager):
        manager.replica = self.info.replica
        manager.receive_in_place()
        loader = SimpleNamespace(state_dict=dict, load_state_dict=nothing, commit=nothing, plan=nothing)
        contribution = Contribution(self.info.replica, Outlook(1, 1, None), SaveProposal("", False, None), b"")
        manager.attach([self.model], loader, CPU, lambda: contribution, manager.current_step)

    def begin(self):
        """Runs between the resume and the first step."""

    def current_step(self):
        return self.manager.current_step()

    def weights(self):
        return [parameter.item() for parameter in self.model]

    def copies_of_weights(self):
        return list(self.model)

    def corrupt_if_due(self):
        for replica, step, offset in self.script.corruptions:
            if (replica, step, 1) == (self.info.replica, self.current_step(), self.info.attempt):
                self.witness.offset += offset
                for weight in self.copies_of_weights():
                    weight.add_(offset)

    def run_passes(self):
        """Gives each parameter a random gradient, and returns their values."""
        sleep(self.script.step_seconds + (0.0 if self._is_compiled else self.script.compile_seconds))
        self._is_compiled = True
        if self.info.rank == self.script.nodes - 1:
            self.training.delay(self.current_step(), in_passes=True)
        self.ranks.gather()
        gradient = [this_process().kernel.rng.uniform(-1.0, 1.0) for _ in self.model]
        for parameter, value in zip(self.model, gradient, strict=True):
            parameter.grad = torch.full_like(parameter, value)
        return gradient

    # Checkpoints

    def save(self, step):
        folder = self.training.folder_of(step)
        is_writer = self.manager.participating_rank() == 0 and step > 0
        if is_writer:
            self.write(folder)
        saved(step, folder, wrote=is_writer)

    def finish(self):
        if not self.witness.votes:  # a real load is a collective, so all ranks have connected to the Manager by now
            self.ranks.gather()
        self.manager.shutdown(wait=False)
        self.witness.has_left = True
        if self.info.replica == 0:
            self.write(self.training.final_path)
        elif self.script.peers_write:
            self.write(f"{self.training.final_path}-{self.info.replica}")

    def end_by_sigterm(self):
        self.witness.is_interrupted = True
        sleep(0.3)  # the rest of the script, in which the peers finish the same step

    def shared_weights(self):
        return self.weights()

    def write(self, folder):
        weights = self.shared_weights()
        self.witness.check_checkpoint(weights)
        shard = weights, copy.deepcopy(self.optimizer.state_dict()), self.manager.state_dict()
        return self.training.write(self.witness, folder, shard)

    def resume(self, folder):
        self.load(folder)

    def load(self, folder):
        weights, optimizer, manager = self.training.shards[folder][self.info.rank]
        for parameter, value in zip(self.model, weights, strict=True):
            parameter.fill_(value)
        self.optimizer.load_state_dict(copy.deepcopy(optimizer))
        self.manager.load_state_dict(manager)
        self.witness.state = self.training.disk[folder]


class OptimizerLoop(Loop):
    """Uses ReplicatedOptimizer, which also chooses the writers."""

    def connect(self):
        def write(folder, blocking, written):
            written.set_result(self.write(folder))

        this_process().checkpoints = SimpleNamespace(write=write, load=self.load)
        self._replicated = ReplicatedOptimizer(self.model, self.optimizer)
        return self._replicated.manager

    def begin(self):
        if not self.script.uses_steps:
            return
        self._replicated.sync.loop_total = self.script.steps
        if self.script.is_shared and self.info.rank == 0:
            progress.send("loop", has_left=False)
        self._replicated.sync.complete_preview()
        step = self.current_step()
        self.witness.check_shown(step, self.weights())

    def current_step(self):
        return self._replicated.current_step()

    def train(self):
        if self.script.uses_steps:
            self._replicated.sync.begin_iteration()
        is_preview = self.current_step() != self.witness.state.step  # the batch belongs to the peers' weights
        gradient = self.run_passes()
        self.witness.set_gradient(None if is_preview else gradient)
        for parameter in self.model:  # as autograd would
            for hook in (parameter._post_accumulate_grad_hooks or {}).values():
                hook(parameter)
        return self._replicated.step()

    def save(self, step):
        return self._replicated.save(self.training.folder_of(step))

    def resume(self, folder):
        self._replicated.load(folder)

    def finish(self):
        self._replicated.save(self.training.final_path, final=True)
        if self.info.replica == 0 and self.script.export_fails:
            raise FileNotFoundError("no folder for the export")
        if self.info.replica == 0:
            self.training.exported = self.witness.state

    def end_by_sigterm(self):
        """After a `break`, it does what early_end.py does when the script has succeeded."""
        super().end_by_sigterm()
        if self.script.on_sigterm == "break":
            progress.send("loop", has_left=True)
            final_path = self.training.final_path
            Save(self._replicated.sync, this_process().checkpoints, final_path, True, True, is_implied=True).run()


class TorchftLoop(Loop):
    """Uses torchft's Optimizer, which requests the quorum in the background before the passes."""

    def connect(self):
        return self.create_manager(Manager, self.optimizer, init_sync=False)

    def train(self):
        optimizer = torchft.Optimizer(self.manager, self.optimizer)
        votes = len(self.witness.votes)
        optimizer.zero_grad()
        self.witness.set_gradient(self.run_passes())
        for parameter in self.model:
            self.manager.allreduce(parameter.grad).wait()
        optimizer.step()
        return any(self.witness.votes[votes:])


class TitanLoop(Loop):
    """Uses the step and the Manager of `titan --mode per-step`."""

    def connect(self):
        manager = self.create_manager(SyncManager, self.optimizer, use_async_quorum=False, init_sync=False)
        trainer = SimpleNamespace(
            info=self.info,
            group=collectives.replica(),
            engine=SimpleNamespace(device=CPU, optim=SimpleNamespace(optimizers=self.optimizer)),
            step=0,
            config=SimpleNamespace(fault_tolerance=SimpleNamespace(min_replica_size=self.info.min_replicas)),
            overlappable_units=lambda: [[parameter] for parameter in self.model],
            gradient_accumulation_steps=1,
            all_have_data=True,
            is_idle=lambda: False,
            is_skipped=False,
        )
        local_step = SimpleNamespace(
            begin=lambda may_replay: self._discard(),
            replay=SimpleNamespace(steps=0, has_mismatch=False),
            discard=self._discard,
            compute=self._compute,
            apply=self.optimizer.step,
            clip=nothing,
            read_ahead=nothing,
            is_finite=lambda *gradients: True,
            is_finite_on_device=lambda *norms: torch.tensor(True),
            loss=torch.zeros(()),
            expert_counts=[],
            streak=NonFiniteStreak(),
        )
        self._step = PerStep(trainer, manager, local_step, nothing)
        return manager

    def _discard(self):
        self.optimizer.zero_grad()
        self.witness.set_gradient(None)

    def _compute(self, batches, passes):
        self.witness.set_gradient(self.run_passes())
        for parameter in reversed(self.model):  # as FSDP does
            for hook in parameter._post_accumulate_grad_hooks.values():
                hook(parameter)

    def train(self):
        votes = len(self.witness.votes)
        self._step.train(iter(()))
        return any(self.witness.votes[votes:])


class DiLoCoLoop(Loop):
    """Uses DiLoCo with torchft's defaults. `optimizer` is the outer one."""

    def create_diloco_manager(self):
        return self.create_manager(Manager, self._inner, use_async_quorum=False)

    def connect(self):
        script = self.script
        self._inner = torch.optim.SGD(self.model, lr=1.0, momentum=MOMENTUM)
        self._inner.register_step_post_hook(self._after_inner_step)  # before the hook that synchronizes
        manager = self.create_diloco_manager()
        manager.register_state_dict_fn("check", lambda _: self.witness.check_inner_state(self._inner_state()), dict)
        parts = [self.model[first :: script.fragments] for first in range(script.fragments)]
        sync_every = script.interval * script.fragments
        self._diloco = DiLoCo(manager, parts, self._inner, self.optimizer, sync_every, fragment_sync_delay=script.delay)
        self._diloco.__enter__()
        self.witness.begin_interval()
        return manager

    def _inner_state(self):
        return tuple(self._inner.state[parameter]["momentum_buffer"].item() for parameter in self.model)

    def _after_inner_step(self, *arguments):
        self.witness.has_inner_state(self._inner_state())
        self.witness.add_work(self._inner_state())  # the learning rate is 1
        self._inner.zero_grad()  # or the outer optimizer would apply the gradients of other fragments

    def train(self):
        votes = len(self.witness.votes)
        while len(self.witness.votes) == votes:
            self.run_passes()
            if self.script.counts_updates:
                progress.send("optimizer_steps", count=1)
            self._inner.step()
        self.witness.end_interval(self.witness.votes[votes:])
        return self.witness.votes[-1]

    def copies_of_weights(self):
        return [*self.model, *(each for part in fragments(self._diloco) for each in part.original_parameters.values())]

    def shared_weights(self):
        return [weight.item() for part in fragments(self._diloco) for weight in part.original_parameters.values()]

    def load(self, folder):
        super().load(folder)
        for part in fragments(self._diloco):
            part.save_parameters()


class TitanDiLoCoLoop(DiLoCoLoop):
    """Uses the Manager of `titan`, which heals in place and exchanges data positions before each vote."""

    def create_diloco_manager(self):
        return self.create_manager(SyncManager, self._inner, use_async_quorum=False, init_sync=False)


LOOPS = {
    "optimizer": OptimizerLoop,
    "torchft": TorchftLoop,
    "titan": TitanLoop,
    "diloco": DiLoCoLoop,
    "titan-diloco": TitanDiLoCoLoop,
}
