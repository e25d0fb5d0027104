"""Plays a program that writes its own checkpoints under a preset, without processes or torch."""

import os
import zipfile

import pytest

from slurm_ft.core.preset import find_checkpoint
from slurm_ft.core.protection import Setup, StateDescription, assess
from slurm_ft.train.runtime import progress, refusal, restoring
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.single_replica.presets import resume
from slurm_ft.train.single_replica.presets.journal import Journal, ProcessStart
from slurm_ft.train.single_replica.presets.resume_check import ResumeOptions
from slurm_ft.train.single_replica.presets.watcher import Watcher
from slurm_ft.util.kept_files import empty_if_linked


class PeerRefused(Exception):
    pass


class Program:
    """Plays rank 0 of one attempt, and calls its watcher as the hooks would."""

    def __init__(self, folder, preset, ranks=2, total=None, options=ResumeOptions()):  # noqa: B008
        self.folder = folder
        self.preset = preset
        self.journal = Journal(str(folder / "run"), "0")
        self.journal.refresh()
        self.resumed = resume.choose(preset, self.journal, "training")
        start = ProcessStart(
            "1", "train.py", ranks, training="training", resumes=self.resumed.id if self.resumed else ""
        )
        self.journal.write(start)
        self.watcher = Watcher(preset, self.journal, start, total, options)
        self.updates = 0

    def train(self, steps=1):
        for _ in range(steps):
            self.updates += 1
            self.watcher.on_step(self.updates)
        return self

    def save(self, name, content="state", torn=False):
        path = self.folder / name
        if found := find_checkpoint(self.preset.checkpoints, str(path)):
            self.watcher.before_write(*found, target=str(path))
        empty_if_linked(str(path))
        write(path, content, torn)
        return self

    def restart(self):
        self.watcher.close()
        return Program(self.folder, self.preset)


def write(path, content="state", torn=False):
    """Writes an archive, as torch.save() does. Each write has a later time, however coarse the clock is."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("data", content)
    if torn:
        os.truncate(path, path.stat().st_size - 10)
    write.clock += 1
    os.utime(path, (write.clock, write.clock))


write.clock = 1_000_000


def read(path):
    with zipfile.ZipFile(path) as archive:
        return archive.read("data").decode()


@pytest.fixture(autouse=True)
def outside_a_rank(monkeypatch):
    def refuse(cause, hint):
        raise PeerRefused(cause)

    monkeypatch.setattr(refusal, "refuse", refuse)
    monkeypatch.setattr(progress, "latest", {})
    monkeypatch.setattr(protection, "_reporter", protection.Reporter())
    monkeypatch.setattr(restoring, "_record", restoring.Record())


def statement():
    """Rank 1 knows nothing of the checkpoints."""
    known = {"resumes": True, "own_checkpoints": True}
    of_rank_0 = known | protection._reporter.description.common
    return assess([StateDescription(**of_rank_0), StateDescription(**known)], Setup(ranks=2))
