"""Asks a run, from another process, to move its ranks off some nodes."""

from __future__ import annotations

import contextlib
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field

from slurm_ft.control import commands as control
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.move_decisions import lack_of_spares
from slurm_ft.core.state import RunState
from slurm_ft.errors import RunFailed, UsageError
from slurm_ft.observe import liveness, runs
from slurm_ft.observe.watch import RunWatch
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.hostlist import compress, expand
from slurm_ft.util.files import write_json

NOT_RUNNING = "nodes can only be replaced while a run is running"


@dataclass
class Replacement:
    """One request. `spares` maps each node that has been replaced to the node that took over."""

    paths: RunPaths
    watch: RunWatch
    hosts: list[str]
    spares: dict[str, str] = field(default_factory=dict)

    @staticmethod
    def of(paths: RunPaths, nodes: str) -> Replacement:
        """Checks that the nodes in a hostlist can be replaced. Raises UsageError or RunFailed."""
        watch = RunWatch(paths)
        name = paths.root.name
        now = time.time()
        if not watch.started:
            raise RunFailed(f"run {name} has not started yet", NOT_RUNNING)
        if watch.ended is not None:
            raise RunFailed(f"run {name} has ended, with exit code {watch.ended}", NOT_RUNNING)
        if liveness.is_alive(paths, runs.read(paths, now).status, now) is False:
            raise RunFailed(f"run {name} has no live controller", NOT_RUNNING)
        state = watch.ledger.state
        names = expand(nodes) or [nodes]
        hosts = list(dict.fromkeys(host for node in names for host in _resolve(node, state)))
        if obstacle := lack_of_spares(state, hosts):
            raise RunFailed(f"cannot replace {compress(hosts)}: {obstacle.error}", obstacle.hint)
        return Replacement(paths, watch, hosts)

    def request(self, force: bool) -> Iterator[Event]:
        """Sends the request, and yields the run's events from its acceptance until all nodes are replaced. Raises
        RunFailed if that fails."""
        events = self._send(force)
        pending = set(self.hosts)
        gone = liveness.AbandonedCheck(self.paths)
        has_ended = False
        while True:
            for event in events:
                if event.kind in (Kind.RUN_ENDED, Kind.RUN_STARTED):
                    has_ended = True
                elif event.kind is Kind.HOST_REPLACED:
                    self._record_spare(event, pending)
                elif event.kind is Kind.MOVE_ENDED:
                    pending -= _moved_hosts(event, pending)
                yield event
                if not pending:
                    return
            if has_ended:
                raise RunFailed(f"run {self.paths.root.name} ended before the move", "see `slurm-ft status`")
            time.sleep(control.POLL_SECONDS)
            has_ended = gone()
            events = self.watch.poll()

    def _record_spare(self, replaced: Event, pending: set[str]) -> None:
        """Notes which node has taken over. A spare may itself be replaced before it trains."""
        for host in pending:
            if self.spares.get(host, host) == replaced.data["bad"]:
                self.spares[host] = replaced.data["spare"]

    def _send(self, force: bool) -> list[Event]:
        """Returns the events from the acceptance on. An unanswered request is deleted, so that no later job sees it."""
        path = self.paths.replace_request(uuid.uuid4().hex)
        try:
            write_json(path, {"hosts": self.hosts, "force": force})
        except OSError as error:
            raise control.write_error(path.parent, error) from None
        deadline = control.Deadline(2 * control.SETTLE_TIMEOUT)  # outlasts a failover, and NFS's attribute cache
        try:
            while self.watch.ended is None and not deadline.expired_or_wait():
                events = self.watch.poll()
                for index, event in enumerate(events):
                    if event.kind is Kind.MOVE_REQUESTED and event.data.get("id") == path.stem:
                        return events[index:]
        finally:
            with contextlib.suppress(OSError):
                path.unlink()
        raise RunFailed("the controller did not respond", "check `slurm-ft status` and controller.log")


def _moved_hosts(ended: Event, pending: set[str]) -> set[str]:
    """Returns the nodes in `pending` that a move has replaced. Raises RunFailed if it has given up on them."""
    data = ended.data
    if data.get("retry"):
        return set()
    hosts = pending.intersection(data["hosts"])
    if hosts and data.get("error"):
        raise RunFailed(f"cannot replace {compress(sorted(hosts))}: {data['error']}", data["hint"])
    return hosts


def _resolve(node: str, state: RunState) -> list[str]:
    """Returns the run's names for a node. A Kubernetes node may have several pods."""
    busy = [host for replica in state.replicas for host in replica.hosts]
    if hosts := [host for host in busy if node in (host, state.nodes.get(host))]:
        return hosts
    hint = f"its ranks run on {compress(list(dict.fromkeys(state.nodes.get(host, host) for host in busy)))}"
    if node in (*state.spares, *state.lost, *state.moves.withheld):
        raise UsageError(f"the run has no ranks on {node}", hint)
    raise UsageError(f"the run has no node `{node}`", hint)
