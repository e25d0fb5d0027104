"""A run is never worse off than under torchrun, and neither is anything beside it."""

import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.run_folder.jit_files import TRAINING_NOTES
from tests.processes.local.offline_wandb import OFFLINE
from tests.processes.local.running import PYTHON, a_run
from tests.support.waiting import STARTUP

PROGRAM = Path(__file__).with_name("programs") / "ordinary.py"
COMMAND = ("ordinary.py", "environment", "workers", "claims", "trainer", "tracking")
DOCUMENTED_VARIABLES = re.compile(
    r"(SLURM|TORCHELASTIC|TORCHFT|MASTER|WANDB|MIOPEN)_\w+|\w*REPLICA_GROUP\w*|NODE_RANK|TENSORBOARD_LOGGING_DIR"
    r"|PYTHON(PATH|HASHSEED|UNBUFFERED)|(TORCHINDUCTOR|TRITON)_CACHE_DIR|RES_OPTIONS|RUST_LOG|THP_MEM_ALLOC_ENABLE"
    r"|no_proxy|NO_PROXY|HIP_SKIP_ABORT_ON_GPU_ERROR|PYTHONFAULTHANDLER|TORCH_NCCL_ASYNC_ERROR_HANDLING|OUTSIDE"
)
"""docs/jobs.md#how-ranks-start lists the differences from torchrun."""


@pytest.fixture
def staged():
    path = Path(f"/dev/shm/slurm-ft-test-{os.getpid()}")
    yield path
    path.unlink(missing_ok=True)


class Project:
    def __init__(self, root, name, staged):
        self.folder = root / name
        self.outside = root / f"{name}-outside"
        self.folder.mkdir()
        self.outside.mkdir()
        shutil.copy(PROGRAM, self.folder)
        (self.folder / "results.json").write_text('{"earlier job": 1}')
        (self.outside / "today").write_text("2031-03-01")
        staged.write_bytes(b"abc")
        self._variables = OFFLINE | {"OUTSIDE": str(self.outside), "STAGED": str(staged), "HF_HUB_OFFLINE": "1"}

    def environment(self, run):
        return {name: value for name, value in run.environment.items() if name != "OMP_NUM_THREADS"} | self._variables

    def start(self, run, *command, **variables):
        run.environment = self.environment(run) | variables
        run.folder = self.folder
        run.start(command=(PYTHON, *command))

    def read(self, name):
        return json.loads((self.folder / name).read_text())

    def tree(self):
        """Returns each file's content. Trainer's pickle of its arguments has the state of Accelerate."""
        paths = (path for path in self.folder.rglob("*") if path.name != "__pycache__" and path.suffix != ".pyc")
        is_compared = lambda path: path.is_file() and path.name != "training_args.bin"  # noqa: E731
        return {
            str(path.relative_to(self.folder)): (path.is_symlink(), is_compared(path) and path.read_bytes())
            for path in paths
        }


@pytest.mark.compares
@pytest.mark.cold
def test_programs_behave_as_under_torchrun_and_a_restart_leaves_foreign_files_alone(tmp_path, staged):
    pytest.importorskip("transformers")
    plain, healthy, killed = (Project(tmp_path, name, staged) for name in ("plain", "healthy", "killed"))
    with a_run(healthy.outside) as run:
        torchrun = PYTHON, "-m", "torch.distributed.run", "--nproc-per-node=1", "--standalone"
        subprocess.run([*torchrun, *COMMAND], cwd=plain.folder, env=plain.environment(run), check=True, timeout=STARTUP)
        healthy.start(run, *COMMAND)
        assert run.ended()[0] == 0
        assert not run.events(Kind.RANK_FAILED)
    expected = plain.read("results.json")
    assert (expected["trainer"]["is_freed"], expected["tracking"]["runs"]) == (True, 2)
    assert healthy.read("results.json") == expected
    assert healthy.tree() == plain.tree()
    theirs, ours = (json.loads((each.outside / "environ.json").read_text()) for each in (plain, healthy))
    assert [name for name, _ in theirs.items() ^ ours.items() if not DOCUMENTED_VARIABLES.fullmatch(name)] == []

    foreign = {
        "logs/2031-03-02/other/score.txt": "another job's",
        "logs/2031-03-02/mine/notes.txt": "another job's",
        "logs/2031-03-01/mine/checkpoint-50/model.safetensors": "being written",
        "7.lock": "",
    }
    staged.unlink()
    with a_run(killed.outside) as run:
        killed.start(run, "ordinary.py", "claims", "trainer", KILL="1")
        run.until(Kind.RANKS_STARTED)
        staged.write_bytes(b"abc")
        pid = killed.outside / "pid"
        run.wait_until(lambda: pid.exists() and pid.read_text())
        (killed.outside / "today").write_text("2031-03-02")
        (killed.folder / "results.json").write_text('{"earlier job": 1, "other job": 2}')
        for name, text in foreign.items():
            (killed.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (killed.folder / name).write_text(text)
        os.kill(int(pid.read_text()), signal.SIGKILL)
        assert run.ended()[0] == 0
        assert [event.data["attempt"] for event in run.events(Kind.RANK_FAILED)] == [1]
    results = {"earlier job": 1, "other job": 2, "claims": None, "trainer": expected["trainer"]}
    assert killed.read("results.json") == results
    tree = killed.tree()
    assert {name: tree[name] for name in foreign} == {name: (False, text.encode()) for name, text in foreign.items()}
    assert not any(is_link or "set-aside" in name for name, (is_link, _) in tree.items())
    assert tree["processed.txt"] == plain.tree()["processed.txt"]
    assert staged.read_bytes() == b"abc"


WITHOUT_HOOKS = """
import builtins, os, random, sys, time, types
from pathlib import Path
assert not [name for name in sys.modules if name.lstrip("_").startswith("slurm_ft")]
assert all(isinstance(each, types.BuiltinFunctionType) for each in (builtins.open, os.open, os._exit))
assert not {"PYTHONHASHSEED", "WANDB_RUN_ID", "BASH_ENV"} & set(os.environ)
from slurm_ft.train import last_save, on_save, report

def save(step):
    Path(f"step-{step}").touch()
    return f"step-{step}"

on_save(save, every=5)
step = last.step if (last := last_save()) else 0
Path(f"start-{os.environ['SLURM_FT_ATTEMPT']}").write_text(str(step))
while not Path("finish").exists():
    step += 1
    report(step=step)
    time.sleep(0.02)
"""


@pytest.mark.compares
@pytest.mark.parametrize(
    "wrapper",
    [pytest.param((), marks=pytest.mark.long), ("bash", "-c", '"$@"; exit $?', "-")],
    ids=["direct", "wrapped"],
)
def test_without_hooks_the_program_is_unmodified_and_its_own_calls_work(run, wrapper):
    run.program.write_text(WITHOUT_HOOKS)
    run.environment = {name: value for name, value in run.environment.items() if name != "PYTHONHASHSEED"}
    run.start("--no-hooks", command=(*wrapper, PYTHON, str(run.program)))
    run.until(Kind.CHECKPOINT_ENDED)
    run.wait_until(run.paths.saved.exists)
    run.inject(0, "kill")
    resumed_at = run.wait_until(lambda: (run.folder / "start-2").exists() and (run.folder / "start-2").read_text())
    run.finish()
    code, log = run.ended()
    assert (code, int(resumed_at) >= 5) == (0, True)
    assert "may overwrite its checkpoints" in log


@pytest.mark.parametrize(
    ("notes", "is_refused"),
    [({"checkpoints": [[4, "/out/checkpoint-4"]]}, True), ({"checkpoints": [[4, "step:4"]]}, False)],
    ids=["adapter", "keep"],
)
def test_without_hooks_a_state_that_needs_them_is_refused(run, notes, is_refused):
    assert run.start().finished() == 0
    folder = run.paths.jit / "0" / "training"
    folder.mkdir(parents=True)
    (folder / TRAINING_NOTES).write_text(json.dumps(notes))
    code, log = run.start("--no-hooks").ended()
    assert (code != 0, "only the hooks can resume" in log) == (is_refused, is_refused)
