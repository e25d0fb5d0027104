"""Reports a rank's progress to the agent on its node.

    report(step=step, loss=loss, tokens=tokens_so_far)

Each rank has one connection to its agent: an abstract Unix SEQPACKET socket named by SLURM_FT_SOCKET. Each packet is
one JSON object, declared in wire/rank_packets.py. If the socket is full, packets are queued and sent with the next one,
so a busy agent never blocks a training step. Any thread may send. The agent sends injected faults (`slurm-ft inject`)
and the commands in COMMANDS.

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import logging
import os
import re
import signal
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, cast

from slurm_ft.train.events import Publisher
from slurm_ft.train.notices import forward_warnings
from slurm_ft.util.truncation import MAX_FIELD_LENGTH, truncate

if TYPE_CHECKING:
    from slurm_ft.wire.rank_packets import Send

STACKS_SIGNAL = signal.SIGRTMIN + 5
"""Makes a rank write the stacks of all its threads to its log. Programs use SIGUSR1 and SIGUSR2 themselves."""
PACKET_BYTES = 60_000
"""A text of MAX_FIELD_LENGTH fits in a packet however JSON escapes it."""
MAX_QUEUED_PACKETS = 10_000
MAX_ERROR_LENGTH = 500
NCCL_CAUSE = r"^nccl\w+:|(?<=^Last error:\n).+"
"""Matches the name of an NCCL error, and the line after "Last error:"."""
COMMANDS: dict[str, Callable[[Mapping[str, Any]], None]] = {}
"""Handlers for the agent's commands, by packet type. Each call runs in a new thread."""
TRAINING_PACKETS = frozenset({"stepped", "optimizer_steps", "member", "can_save", "jit", "keeper", "checkpoint"})
"""The packets that show that their process is the rank (attachment.py). So does any packet with a step."""

announced_pauses = 0
"""How many evaluations and checkpoints this rank has begun."""


def _to_scalar(value: Any) -> Any:
    """Converts a torch or numpy scalar to a Python number, and anything else to a string."""
    try:
        return value.item()
    except Exception:
        return truncate(str(value), MAX_FIELD_LENGTH)


def _shows_training(kind: str, fields: Mapping[str, Any]) -> bool:
    return kind in TRAINING_PACKETS or fields.get("step") is not None


def _as_send(function: Callable[..., None]) -> Send:
    """Gives a function the signatures of `Send`, for mypy alone."""
    return cast("Send", function)


class Channel:
    """This rank's connection to its agent. It never raises, because monitoring must not stop training."""

    def __init__(self, name: str) -> None:
        self._queue: deque[bytes] = deque(maxlen=MAX_QUEUED_PACKETS)
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        self._on_training: list[Callable[[], None]] = []  # at most one; a list, because `pop` is atomic
        with contextlib.suppress(OSError):
            faulthandler.register(STACKS_SIGNAL, 2, all_threads=True)  # the agent sends it to each connected rank
            connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC)
            connection.connect("\0" + name.removeprefix("@"))
            self._socket = connection
            threading.Thread(target=self._listen, args=(connection,), name="slurm-ft", daemon=True).start()
            self.send("hello", rank=int(os.environ.get("RANK", "0")), pid=os.getpid())

    @property
    def has_sent_all(self) -> bool:
        """Whether the agent is connected, and no packet is still queued."""
        return self._socket is not None and not self._queue

    def call_on_training(self, callback: Callable[[], None]) -> None:
        """Calls `callback()` once, before the first packet that shows that this process trains."""
        self._on_training = [callback]

    @_as_send
    def send(self, kind: str, **fields: Any) -> None:
        """Sends a packet of type `kind`, with the sender's time.monotonic() as `m`. Long text is truncated."""
        if self._socket is None:
            return
        if self._on_training and _shows_training(kind, fields):
            with contextlib.suppress(IndexError):  # another thread was faster
                self._on_training.pop()()
        texts = {name: truncate(value, MAX_FIELD_LENGTH) for name, value in fields.items() if isinstance(value, str)}
        packet = json.dumps({"type": kind, "m": time.monotonic(), **fields, **texts}, default=_to_scalar).encode()
        if len(packet) > PACKET_BYTES:  # the agent could not parse a truncated packet
            return
        with self._lock:
            if self._socket is None:
                return
            self._queue.append(packet)
            self._send_queued()

    def _send_queued(self) -> None:
        """Sends packets until the socket is full. The caller holds the lock."""
        try:
            while self._queue and self._socket is not None:
                self._socket.send(self._queue[0], socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
                self._queue.popleft()
        except BlockingIOError:
            pass
        except OSError:
            self._socket = None

    def flush(self, timeout: float = 10.0) -> None:
        """Waits until the queued packets are sent. For packets that may be the last ones of this process."""
        deadline = time.monotonic() + timeout
        while self._has_sendable_packets() and time.monotonic() < deadline:
            time.sleep(0.01)
            with self._lock:
                self._send_queued()

    def on_forked(self) -> None:
        """Runs in a forked child, whose hooks still send here. It lacks the thread that may have held the lock."""
        self._lock = threading.Lock()
        self._queue.clear()  # the parent sends these

    def _has_sendable_packets(self) -> bool:
        return self._socket is not None and bool(self._queue)

    def _listen(self, connection: socket.socket) -> None:
        """Executes the agent's commands until the connection closes. Runs in its own thread."""
        with contextlib.suppress(OSError, ValueError):
            while packet := connection.recv(PACKET_BYTES):
                _execute(json.loads(packet))


def _execute(command: Any) -> None:
    handler = COMMANDS.get(str(command.get("type")))
    if handler is not None:  # use a thread, so that a slow handler does not delay later commands
        threading.Thread(target=handler, args=(command,), name="slurm-ft command", daemon=True).start()
        return
    from slurm_ft.faults import in_rank  # most runs inject no fault

    in_rank.execute(command)


_channel: Channel | None = None
step_completed: Publisher[Callable[[], None]] = Publisher()
"""Follows each new training step that the program reports, and each commit."""
step_committed: Publisher[Callable[[], None]] = Publisher()
"""Follows each commit, in the thread that has voted."""
step_reported: Publisher[Callable[[int], None]] = Publisher()
"""Follows each call of `report` with a step, in the training thread."""
_phase: str | None = None
latest: dict[str, Any] = {}
"""The `step` and `loss` that this rank has reported last."""
update: int | None = None
"""The training step that `optimizer.steps` is in, counted from 1. Its script may count from 0."""


def channel() -> Channel | None:
    """Returns this process's channel, or None outside a slurm-ft rank. The first call connects to the agent."""
    global _channel
    name = os.environ.get("SLURM_FT_SOCKET")
    if _channel is None and name:
        connected = Channel(name)
        _channel = connected
        forward_warnings(lambda key, text: connected.send("warning", key=key, text=text))
    return _channel


def has_controller() -> bool:
    """Returns whether a controller answers this rank. The client of a mesh only confirms quorums."""
    return channel() is not None and "SLURM_FT_MESH_RANK" not in os.environ


@_as_send
def send(kind: Any, **fields: Any) -> None:
    """Sends a packet to the agent. Does nothing outside a slurm-ft rank."""
    if agent := channel():
        agent.send(kind, **fields)


def _forget_after_fork() -> None:
    global _channel
    if isinstance(_channel, Channel):
        _channel.on_forked()
    _channel = None
    os.environ.pop("SLURM_FT_SOCKET", None)


# Forked children, such as data loader workers, must not report as the rank.
os.register_at_fork(after_in_child=_forget_after_fork)


def report(
    step: int | None = None,
    loss: float | None = None,
    tokens: int | None = None,
    phase: str | None = None,
    *,
    total_steps: int | None = None,
) -> None:
    """Reports training progress to slurm-ft.

    Omitted values keep their last reported value. The call is cheap, never raises, and does nothing outside a slurm-ft
    rank. If a checkpoint is due, a call with `step` runs the `on_save` callback.

    Args:
        step: The training step. torchft's commits are attributed to the step that was reported last.
        loss: The loss of that step.
        tokens: The number of tokens that this replica has trained on so far.
        phase: What the rank is doing; see `report_phase`.
        total_steps: The step at which the training ends. With it, the views show the remaining time.
    """
    agent = channel()
    if agent is None:
        return
    previous_step = latest.get("step")
    for name, value in (("step", step), ("loss", loss)):
        if value is not None:
            latest[name] = value if isinstance(value, (int, float)) else _to_scalar(value)
    agent.send("progress", step=step, loss=loss, update=update, tokens=tokens, phase=phase, total_steps=total_steps)
    is_new_step = latest.get("step") not in (previous_step, 0)
    if is_new_step:
        step_completed.emit()
    if step is not None:
        step_reported.emit(step)


def report_phase(phase: str, source: str | None = None, step: int | None = None, donor: str | None = None) -> None:
    """Reports what this rank is doing.

    Args:
        phase: Any name. The report's timeline recognizes `imported`, `joined`, `healed` and `train`. Hang detection
            allows for `eval`, `checkpoint`, `restore` and `finished`.
        source: With `healed`, where the state came from: `live`, `snapshot`, `peer`, `jit` or `disk`.
        step: With `healed`, the step of that state.
        donor: With `healed`, the torchft replica ID of the peer that sent it.
    """
    global _phase, announced_pauses
    _phase = phase
    if phase in ("eval", "checkpoint"):
        announced_pauses += 1
    send("progress", phase=phase, source=source, source_step=step, donor=donor)


def current_phase() -> str | None:
    """Returns the last argument of `report_phase`, or None before the first call."""
    return _phase


@contextlib.contextmanager
def saving() -> Iterator[None]:
    """Reports the phase `checkpoint` for a save between two trainings, and then `finished` or `train` again."""
    has_finished = _phase == "finished"
    report_phase("checkpoint")
    try:
        yield
    finally:
        report_phase("finished" if has_finished else "train")


def report_load(source: str, step: int) -> None:
    """Reports that a state is about to be loaded, so that the controller can count a crash during the load."""
    send("progress", phase="restore", loads=source, loads_step=step)


def report_training(is_repeated: bool) -> None:
    """Reports the start of a training, and whether an earlier attempt has done its work before, or may have."""
    report_phase("repeat" if is_repeated else "new")


def report_retry() -> None:
    """Reports that the next commit vote retries the failed one, so its training steps are not lost yet."""
    send("again")


def report_vote_error(error: BaseException) -> None:
    """Reports why the next commit vote will fail. torchft's own records do not say."""
    send("torchft_error", error=describe_error(error))


def describe_error(error: BaseException) -> str:
    """Returns the error's type and first line. NCCL names the cause further down, so that is added."""
    first_line, _, rest = str(error).strip().partition("\n")
    details = re.findall(NCCL_CAUSE, rest, re.MULTILINE)
    description = " ".join([f"{type(error).__name__}:", first_line, *details])
    return description[:MAX_ERROR_LENGTH]


def report_exact_data(exact: bool = True, skipped_step: int | None = None, retries: bool = True) -> None:
    """Reports that this program commits every training step, and whether it trains all data despite failures.

    Args:
        exact: False if nobody trains the batches of absent replicas.
        skipped_step: A training step whose global batch was skipped nevertheless, because its gradient is not finite.
        retries: False if the batches of a failed step are skipped.
    """
    send("data_mode", exact=exact, skipped_step=skipped_step, retries=retries)


class TorchftHandler(logging.Handler):
    """Sends torchft's structured records to the agent."""

    KINDS = ("torchft_quorums", "torchft_commits", "torchft_errors")

    def __init__(self, channel: Channel) -> None:
        super().__init__(logging.INFO)
        self._channel = channel

    def emit(self, record: logging.LogRecord) -> None:
        fields = record.__dict__
        quorum_id = fields.get("quorum_id", fields.get("uuid"))  # an abort has the latter from torchft 0.3 on
        if record.name == "torchft_quorums":
            self._channel.send("quorum", step=fields.get("step"), quorum_id=quorum_id)
        elif record.name == "torchft_commits":
            committed = bool(fields.get("commit_result"))
            self._channel.send("commit", step=fields.get("step"), committed=committed, quorum_id=quorum_id)
            if committed:
                step_committed.emit()
                step_completed.emit()
        else:
            error = str(fields.get("error", ""))
            self._channel.send("torchft_error", error=error[:MAX_ERROR_LENGTH], quorum_id=quorum_id)


def observe_torchft(channel: Channel) -> None:
    """Forwards each quorum, commit and error that torchft logs to the agent."""
    handler = TorchftHandler(channel)
    for name in handler.KINDS:
        logger = logging.getLogger(name)
        logger.setLevel(logging.INFO)
        logger.addHandler(handler)
        # The records have an empty message: without this they would print blank lines in the user's log.
        logger.propagate = False
