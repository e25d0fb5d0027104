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
        hosts = list(dict.fromkeys(host for node in expand(nodes) or [nodes] for host in _resolve(node, state)))
        if obstacle := lack_of_spares(state, hosts):
            raise RunFailed(f"cannot replace {compress(hosts)}: {obstacle.error}", obstacle.hint)
        return Replacement(paths, watch, hosts)

    def request(self, force: bool) -> Iterator[Event]:
        """Sends the request, and yields the run's events from its acceptance until all nodes are replaced. Raises
        RunFailed if that fails."""
        events = self._send(force)
        pending = set(self.hosts)
        gone = liveness.AbandonedCheck(self.paths)
        last = False
        while True:
            for event in events:
                data = event.data
                if event.kind in (Kind.RUN_ENDED, Kind.RUN_STARTED):
                    last = True
                elif event.kind is Kind.HOST_REPLACED:  # the spare itself may be replaced before it trains
                    for host in pending:
                        if self.spares.get(host, host) == data["bad"]:
                            self.spares[host] = data["spare"]
                elif event.kind is Kind.MOVE_ENDED and not data.get("retry") and (own := pending & {*data["hosts"]}):
                    if data.get("error"):
                        raise RunFailed(f"cannot replace {compress(sorted(own))}: {data['error']}", data["hint"])
                    pending -= own
                yield event
                if not pending:
                    return
            if last:
                raise RunFailed(f"run {self.paths.root.name} ended before the move", "see `slurm-ft status`")
            time.sleep(control.POLL_SECONDS)
            last = gone()
            events = self.watch.poll()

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


def _resolve(node: str, state: RunState) -> list[str]:
    """Returns the run's names for a node. A Kubernetes node may have several pods."""
    busy = [host for replica in state.replicas for host in replica.hosts]
    if hosts := [host for host in busy if node in (host, state.nodes.get(host))]:
        return hosts
    hint = f"its ranks run on {compress(list(dict.fromkeys(state.nodes.get(host, host) for host in busy)))}"
    if node in (*state.spares, *state.lost, *state.moves.withheld):
        raise UsageError(f"the run has no ranks on {node}", hint)
    raise UsageError(f"the run has no node `{node}`", hint)
