"""Lists the complete checkpoints in the event log, from which a run can resume.

writes.py tracks those that are still being written.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import islice, takewhile, zip_longest
from typing import Any

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.migrations import checkpoint_format
from slurm_ft.core.request_ids import BY_REPLICA, diverged_writers
from slurm_ft.core.rollback_state import Rollback

NEVER = 2**63
SHARED = -1
"""The owner of a checkpoint that is valid for all replicas. Others are owned by the replica that wrote them."""
HANDOVER_PREFIX = "final-"
"""Begins the ID of a final save of ReplicatedOptimizer whose writer the controller chooses."""
LISTED = 10
"""The number of checkpoints per owner that are listed in `saved.json`."""
MAX_OPEN = 8
"""A checkpoint that some ranks have not reported is given up after this many later ones."""


def owner_of(event: Event) -> int:
    """Returns the replica whose checkpoint the event is about, or SHARED."""
    if event.replica is None or event.data.get("shared"):
        return SHARED
    return event.replica


@dataclass(frozen=True)
class Checkpoint:
    """A checkpoint that was written between `since` and `t`.

    Attributes:
        path: Its location, as the program named it.
        files: The absolute paths that retention may delete.
        format: If set (`dcp` or `titan`), only that format's files in `files` belong to the checkpoint.
        seconds: How long the write took, or 0 if it was not timed.
        behind: Its writer had fallen behind a peer that has saved a later step.
        absolute_path: Where a relative `path` led in the writer's working directory.
    """

    step: int
    path: str
    t: float
    id: str = ""
    final: bool = False
    model: str = ""
    since: float = 0.0
    files: tuple[str, ...] = ()
    format: str = ""
    seconds: float = 0.0
    behind: bool = False
    absolute_path: str = ""

    @property
    def dcp(self) -> bool:
        """Whether it was written with torch.distributed.checkpoint."""
        return self.format == "dcp"

    @staticmethod
    def of(event: Event) -> Checkpoint:
        data = event.data
        return Checkpoint(
            step=int(data.get("step") or 0),
            path=str(data.get("path", "")),
            t=event.t,
            id=str(data.get("id", "")),
            final=bool(data.get("final")),
            model=str(data.get("model", "")),
            since=float(data.get("since", event.t)),
            files=tuple(data.get("files", ())),
            format=checkpoint_format(data),
            seconds=float(data.get("seconds", 0.0)),
            behind=bool(data.get("behind")),
            absolute_path=str(data.get("absolute_path", "")),
        )

    def to_json(self) -> dict[str, Any]:
        """Returns its entry in `saved.json`."""
        entry = {"step": self.step, "path": self.path, "t": round(self.t, 3), "id": self.id}
        if self.final:
            entry.update(final=True, model=self.model)
        return entry


def _key(checkpoint: Checkpoint) -> str | int:
    """Returns the path, or the step if there is none. A checkpoint replaces an earlier one with the same key."""
    return checkpoint.path or checkpoint.step


def _request_of(checkpoint: Checkpoint) -> str:
    """Returns the ID of the request that the checkpoint answers, without the suffix that names a replica."""
    request, _, _ = checkpoint.id.partition(BY_REPLICA)
    return request


def _stays_newer(known: Checkpoint, added: Checkpoint) -> bool:
    """Returns whether a checkpoint still counts as newer than one that has ended after it.

    A slow background write, or the write of a replica that has fallen behind, may end after that of a later step. Any
    other lower step is a rollback.
    """
    if known.step <= added.step:
        return False
    began_later = known.since > added.since
    answers_same_request = bool(known.id) and known.id == added.id
    return began_later or answers_same_request or added.behind


def _inherit_final(checkpoint: Checkpoint, replaced: Checkpoint) -> Checkpoint:
    """Keeps a final checkpoint marked as final when an ordinary one of the same step replaces it."""
    if checkpoint.final or checkpoint.step != replaced.step:
        return checkpoint
    return replace(checkpoint, final=True, model=replaced.model)


def _result_among(checkpoints: Sequence[Checkpoint]) -> Checkpoint:
    """Returns the last final checkpoint of the newest step, or else the newest checkpoint. The newest is last."""
    newest = checkpoints[-1]
    for checkpoint in reversed(checkpoints):
        if checkpoint.final and checkpoint.step == newest.step:
            return checkpoint
    return newest


def _joint_entry(parts: Mapping[int, Checkpoint]) -> dict[str, Any]:
    """Returns one entry of `saved.json` for the checkpoints of independent replicas."""
    least_advanced = min(parts.values(), key=lambda part: part.step)
    ended = max(part.t for part in parts.values())
    entry = replace(least_advanced, t=ended).to_json()
    entry["parts"] = {str(owner): [part.step, part.path] for owner, part in parts.items()}
    return entry


class Index:
    """The complete checkpoints of all sessions, by owner and path, the newest last.

    Attributes:
        rollbacks: Those that have taken checkpoints out, the oldest first.
        first_step: The lowest step that has ever had a checkpoint, or NEVER.
    """

    KINDS = (Kind.CHECKPOINT_STARTED, Kind.CHECKPOINT_ENDED, Kind.SAVE_ENDED, Kind.ROLLED_BACK)

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self.owners: dict[int, dict[str | int, Checkpoint]] = {}
        self.rollbacks: list[Rollback] = []
        self.first_step = NEVER
        self._requests: set[str] = set()  # their checkpoints are listed, so their SAVE_ENDED adds nothing
        for event in events:
            self.observe(event)

    def observe(self, event: Event) -> bool:
        """Applies an event of one of the KINDS. Returns whether the index has changed."""
        if event.kind is Kind.ROLLED_BACK:
            self._roll_back(Rollback.of(event.data))
            return True
        if event.data.get("overwritten"):
            return self._remove(owner_of(event), event.data.get("path", ""))
        if not event.data.get("complete"):
            return False

        checkpoint = Checkpoint.of(event)
        if diverged_writers(checkpoint.id):  # only the user can tell which of these states is right
            return False
        if event.kind is Kind.CHECKPOINT_ENDED:
            self._add(owner_of(event), checkpoint)
            if event.data.get("requested"):
                self._requests.add(_request_of(checkpoint))
            return True
        if _request_of(checkpoint) in self._requests:
            return False
        self._add_request(checkpoint, event.data.get("parts"))
        return True

    def _roll_back(self, rollback: Rollback) -> None:
        """The checkpoint that the run returns to becomes the newest, whatever the order in which they were written."""
        self.rollbacks.append(rollback)
        for owner, known in self.owners.items():
            kept = sorted((each for each in known.values() if each.step <= rollback.step), key=lambda each: each.step)
            self.owners[owner] = {_key(each): each for each in kept}

    def of_training(self) -> list[Checkpoint]:
        """Returns the checkpoints of a run that has one training."""
        return [checkpoint for known in self.owners.values() for checkpoint in known.values()]

    def _add_request(self, checkpoint: Checkpoint, parts: Mapping[str, tuple[int, str]] | None) -> None:
        """Adds the checkpoints of a SAVE_ENDED event. Earlier releases recorded only the end of a request."""
        if not parts:
            self._add(SHARED, checkpoint)
            return
        for owner, (step, path) in parts.items():
            self._add(int(owner), replace(checkpoint, step=step, path=path))

    def _add(self, owner: int, checkpoint: Checkpoint) -> None:
        self.first_step = min(self.first_step, checkpoint.step)
        known = self.owners.setdefault(owner, {})
        replaced = known.pop(_key(checkpoint), None)
        if replaced is not None and replaced.final:
            checkpoint = _inherit_final(checkpoint, replaced)

        newer = list(takewhile(lambda other: _stays_newer(other, checkpoint), reversed(known.values())))
        known[_key(checkpoint)] = checkpoint
        for other in reversed(newer):  # moves them to the end again
            known[_key(other)] = known.pop(_key(other))

    def _remove(self, owner: int, path: str) -> bool:
        """Removes the checkpoint at `path`. Returns whether there was one."""
        known = self.owners.get(owner, {})
        return known.pop(path, None) is not None

    def rename(self, new_path: Callable[[str], str]) -> None:
        """Changes the paths that are shown to the user, after the run folder has moved."""
        for owner, known in self.owners.items():
            moved = [replace(each, path=new_path(each.path), model=new_path(each.model)) for each in known.values()]
            self.owners[owner] = {_key(each): each for each in moved}

    def discard(self, owner: int, checkpoint: Checkpoint) -> None:
        """Removes a checkpoint, unless another one has been written to its path since."""
        if self.owners[owner].get(checkpoint.path) == checkpoint:
            del self.owners[owner][checkpoint.path]

    def newest(self, owner: int) -> Checkpoint | None:
        known = self.owners.get(owner, {})
        return next(reversed(known.values()), None)

    def results(self) -> dict[int, Checkpoint]:
        """Returns each owner's final checkpoint, or its newest one if there is none or training continued after it."""
        results = {}
        for owner, known in sorted(self.owners.items()):
            if known:
                results[owner] = _result_among(list(known.values()))
        # A run that was resumed with another number of replicas may have both kinds. The newer one counts.
        shared = results.pop(SHARED, None)
        if shared is not None and all(shared.t >= other.t for other in results.values()):
            return {SHARED: shared}
        return results

    def to_json(self) -> dict[str, Any]:
        """Returns `saved.json`. The n-th newest checkpoints of independent replicas are the `parts` of one entry."""
        entries = [checkpoint.to_json() for checkpoint in self._listed(SHARED)]
        replicas = sorted(self.owners.keys() - {SHARED})
        for row in zip_longest(*map(self._listed, replicas)):
            parts = {replica: part for replica, part in zip(replicas, row, strict=True) if part is not None}
            entries.append(_joint_entry(parts))
        entries.reverse()
        if replicas:
            entries.sort(key=lambda entry: entry["t"])
        rollbacks = {"rollbacks": list(map(asdict, self.rollbacks))} if self.rollbacks else {}
        return {"schema": 1, "saves": entries, **rollbacks}

    def _listed(self, owner: int) -> list[Checkpoint]:
        """Returns the owner's checkpoints that `saved.json` lists, the newest first."""
        known = self.owners.get(owner, {})
        return list(islice(reversed(known.values()), LISTED))
