"""Controls the just-in-time checkpoints of programs/jit_writer.py, and reads their results."""

from pathlib import Path

from slurm_ft.core.events import Kind

WRITER = str(Path(__file__).parent / "programs" / "jit_writer.py")


def release(run, folder, attempt, rank, packets=8):
    """Lets the write finish once the rank has lived to send this many more packets."""
    file = folder / f"writing-{attempt}-{rank}"
    run.wait_until(file.exists)
    size = file.stat().st_size
    run.wait_until(lambda: file.stat().st_size >= size + packets, what=f"rank {rank} keeps writing")
    (folder / f"release-{attempt}").touch()


def results(run):
    return [(event.data["attempt"], event.data.get("step")) for event in run.events(Kind.JIT_ENDED)]
