"""The head: a small loop that keeps the Lighthouse and the controller alive, and nothing else.

Both get TERM when the head dies, so a killed head ends its run in order. When its host dies with all of this, an agent
starts a head on its own host (agent/failover.py, submit/takeover.py). A head that finds itself deposed, because it was
only stopped or cut off, ends its children, which leave the steps alone. It does not leave by itself: it is the job's
batch script, whose end is the end of the job. It waits for the end of the run and leaves with the run's exit code.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from urllib.parse import urlsplit

from slurm_ft import lease as leases
from slurm_ft.controller import lighthouse
from slurm_ft.controller.children import Child, ControllerChild
from slurm_ft.controller.exits import EXIT_CRASHED, EXIT_DEPOSED, SIGNALS
from slurm_ft.controller.join_timeout import trains_between
from slurm_ft.core import timeouts
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import (
    LaunchError,
    RunFailed,
    TryAgain,
)
from slurm_ft.files import write_atomic
from slurm_ft.lease import RENEW, Deposed, Lease
from slurm_ft.paths import RunPaths
from slurm_ft.storage import retry

LIGHTHOUSE_WITHIN = 30.0
LIGHTHOUSE_PAUSE = 30.0
"""Seconds before a Lighthouse that dies again and again is started once more."""
LEAVES_WITHIN = 5.0
"""Seconds that a deposed head gives its controller to find out by itself."""
COMES_WITHIN = 30.0
"""Seconds that a controller has to start and to renew the lease itself; until then the head does."""
ASK_AGAIN = 30.0
"""Seconds until Slurm is asked once more how much time the job has."""
WARNED_EARLY = 90.0
"""Slurm may send its warning a minute early, and looks at limits every 30 s."""
WarnIn = Callable[[], float | None]
"""Gives seconds; None for never. Raises TryAgain when Slurm does not answer."""


@dataclass(frozen=True)
class HeadLocation:
    """Where a run happens: the job, its hosts, this host's name, and the address it is reached by."""

    job_id: str
    hosts: tuple[str, ...]
    host: str
    address: str


class Head:
    """Keeps the children of one run alive. `warn_in` asks for the seconds until the warning before the time limit,
    which Slurm's own may not bring here; `named` is the signal by which Slurm gives it."""

    def __init__(
        self, paths: RunPaths, spec: RunSpec, place: HeadLocation, lease: Lease, warn_in: WarnIn, named: int = 0
    ) -> None:
        self._paths, self._lease, self._warn_in, self._named = paths, lease, warn_in, named
        self._warned_at = float("inf")
        self._controller = ControllerChild(
            lambda pipe: _controller_argv(paths, place, lease.epoch, pipe), paths.controller_log
        )
        self._handed_over = False
        """Is the lease renewed by our controller, as long as there is one?"""
        self._lighthouse = Child(lambda: _lighthouse_argv(paths, spec, place, self._last_port), paths.head_log)
        self._with_lighthouse = lighthouse.extension_path() is not None
        self._lighthouse_address = ""
        self._last_port = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._asked = 0

    async def run(self) -> int:
        """Look after the run; gives its exit code. Raises Deposed."""
        loop = asyncio.get_running_loop()
        for number in SIGNALS:
            loop.add_signal_handler(number, self._on_signal, number)
        if self._named and self._named not in SIGNALS:
            loop.add_signal_handler(self._named, self._pass_on, signal.SIGUSR2)
        try:
            self._tasks += [asyncio.ensure_future(work) for work in (self._keep_office(), self._set_alarm())]
            if self._with_lighthouse:
                retry(self._start_lighthouse)
                await self._address()
                self._tasks.append(asyncio.ensure_future(self._keep_lighthouse()))
            else:
                self._paths.lighthouse.unlink(missing_ok=True)
            return await self._keep_controller()
        finally:
            for task in self._tasks:
                task.cancel()
            self._lighthouse.signal(signal.SIGTERM)
            if self._lighthouse.watched is not None:
                await self._lighthouse.wait()

    async def _set_alarm(self) -> None:
        """Warn the run in time. Slurm is asked once more then, since a limit may have been put off."""
        while True:
            try:
                seconds = await asyncio.to_thread(self._warn_in)
            except TryAgain:
                await asyncio.sleep(ASK_AGAIN)
                continue
            if seconds is None:
                return
            self._warned_at = time.monotonic() + seconds
            if seconds <= 1.0:
                break
            await asyncio.sleep(seconds)
        if not self._asked:
            self._pass_on(signal.SIGUSR2)

    def _on_signal(self, number: int) -> None:
        """A job may be warned by a signal that else asks it to stop: the time tells which is meant."""
        near = time.monotonic() > self._warned_at - WARNED_EARLY
        self._pass_on(signal.SIGUSR2 if number == self._named and near else number)

    def _pass_on(self, number: int) -> None:
        self._asked = number
        self._controller.signal(number)

    def _check_lease(self) -> None:
        """Raises Deposed when somebody else looks after the run."""
        with contextlib.suppress(OSError):
            if self._lease.deposed_by():
                raise Deposed

    def _start_lighthouse(self) -> None:
        """Nobody finds a Lighthouse until this one says where it is: not the last one's address, which may be
        somebody else's by now, and not that of a head whose end has come."""
        self._check_lease()
        self._last_port = urlsplit(self._lighthouse_address).port or 0
        self._lighthouse_address = ""
        write_atomic(self._paths.lighthouse, "", 0o600)
        self._lighthouse.start()

    async def _keep_office(self) -> None:
        """Renew the lease until the controller does so itself; end the controller when we are deposed and it does not
        find out; put our addresses right if a deposed head has written its own."""
        deposed = False
        while not deposed:
            with contextlib.suppress(OSError):
                deposed = await asyncio.to_thread(self._office)
            await asyncio.sleep(LEAVES_WITHIN if deposed else RENEW)
        self._lighthouse.signal(signal.SIGTERM)
        self._controller.signal(signal.SIGKILL)

    def _office(self) -> bool:
        """Look once; are we deposed?"""
        if self._lease.deposed_by():
            return True
        self._handed_over = self._handed_over or self._controller_renews()
        if not self._handed_over and not self._controller_is_late():
            self._lease.renew()
        address, file = self._lighthouse_address, self._paths.lighthouse
        if address and (not file.exists() or file.read_text() not in ("", address)):
            write_atomic(file, address, 0o600)
        return False

    def _controller_renews(self) -> bool:
        """Has our controller renewed the lease? Raises OSError."""
        return leases.read(self._lease.folder, self._lease.epoch).beat > self._lease.claim.beat

    def _controller_is_late(self) -> bool:
        """Did our controller have its time to come? Then another host may do better."""
        child = self._controller
        return child.watched is not None and time.monotonic() - child.started > COMES_WITHIN

    async def _address(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LIGHTHOUSE_WITHIN):
                await self._learn_address()
        if not self._lighthouse_address:
            raise LaunchError("torchft's Lighthouse did not start", f"see {self._paths.head_log}")

    async def _learn_address(self) -> None:
        """Wait until our Lighthouse says where it is, or has ended. It may be elsewhere each time."""
        while not self._lighthouse.ended and not self._lighthouse_address:
            with contextlib.suppress(OSError):
                self._lighthouse_address = self._paths.lighthouse.read_text()
            await asyncio.sleep(0.02)

    async def _keep_lighthouse(self) -> None:
        """Start it again when it dies: at once if it had served, else after a pause if that goes on."""
        while True:
            await self._lighthouse.wait()
            served = self._lighthouse_address != ""
            if not served and not self._lighthouse.may_start_again():
                print_status("the Lighthouse dies again and again")
                await asyncio.sleep(LIGHTHOUSE_PAUSE)
            try:
                self._start_lighthouse()
            except Deposed:
                return
            except OSError as error:  # the run folder is away
                print_status(f"the Lighthouse cannot be started yet: {error}")
                await asyncio.sleep(RENEW)
                continue
            await self._learn_address()

    async def _keep_controller(self) -> int:
        """Start it, again and again until the run has ended. One that cannot even begin a run ends it, since ranks do
        not train yet; one that we cannot start in the place of another, or that leaves before the end, has crashed."""
        begun = self._lease.claim.silence > 0  # by a head whose host was lost
        while True:
            await self._start_controller(begun)
            if self._asked:  # before there was a controller, or of one that has died since
                self._controller.signal(self._asked)
            code = await self._controller.wait()
            ended = self._controller.run_ended()
            if ended is not None:
                return ended
            if code == EXIT_DEPOSED:
                raise Deposed
            begun = begun or code < 0 or code == EXIT_CRASHED or await asyncio.to_thread(self._was_in_office)
            if not begun:
                return code
            self._handed_over = True  # a host on which none comes into office loses the run to another
            if not self._controller.may_start_again():
                raise RunFailed("the controller crashed again and again", f"see {self._paths.controller_log}")
            await asyncio.sleep(self._controller.pause)

    async def _start_controller(self, again: bool) -> None:
        """Start it. In the place of another it must come, however long the run folder is away."""
        while True:
            try:
                self._check_lease()
                self._controller.start()
                return
            except OSError as error:
                if not again or self._asked not in (0, signal.SIGUSR2):
                    raise LaunchError(f"the controller could not be started: {error}", "see `slurm-ft check`") from None
                print_status(f"the controller cannot be started yet: {error}")
            await asyncio.sleep(RENEW)

    def _was_in_office(self) -> bool:
        """Did our controller, which has ended, look after the run? Where that cannot be told, it may have."""
        try:
            return self._handed_over or self._controller_renews()
        except OSError:
            return True


def print_status(words: str) -> None:
    print(f"slurm-ft: {words}", file=sys.stderr, flush=True)


def _controller_argv(paths: RunPaths, place: HeadLocation, epoch: int, last_word: int) -> list[str]:
    run = [f"--run-dir={paths.root}", f"--epoch={epoch}", f"--last-word={last_word}"]
    return [
        sys.executable, "-m", "slurm_ft.controller.main", *run, f"--host={place.host}", f"--address={place.address}"
    ]  # fmt: skip


def _lighthouse_argv(paths: RunPaths, spec: RunSpec, place: HeadLocation, last_port: int) -> list[str]:
    options = spec.policy.lighthouse
    most = round(1000 * timeouts.MAX_JOIN_FRACTION * timeouts.torchft_defaults(spec.policy)["quorum_timeout"])
    address = f"[{place.address}]" if ":" in place.address else place.address
    return [
        sys.executable, "-m", "slurm_ft.controller.lighthouse", f"--host={address}", f"--port={last_port}",
        f"--address-file={paths.lighthouse}", f"--events={paths.events}", f"--min-replicas={spec.policy.min_replicas}",
        f"--join-timeout-ms={options.join_timeout_ms}", f"--most-join-timeout-ms={most}",
        f"--quorum-tick-ms={options.quorum_tick_ms}", f"--heartbeat-timeout-ms={options.heartbeat_timeout_ms}",
        *(["--between"] if trains_between(spec.replica.command) else []),
    ]  # fmt: skip
