"""A restart reads the user's files as the first attempt did, or stops. Outputs and control files stay current."""

import os
import shutil
import stat
import sys
import time
from types import SimpleNamespace

import pytest

from slurm_ft.errors import EXIT_PERMANENT
from slurm_ft.run_folder.submission import begin_submission
from slurm_ft.train.world import replaying
from slurm_ft.train.world.commands import pin_command, split_commands, written_files
from slurm_ft.train.world.pins import MAX_COPY_BYTES, pin_preload
from slurm_ft.train.world.recording import MAX_FILES_PER_DIRECTORY

READS = """
import inspect, os, pickle, runpy, tempfile
from pathlib import Path
tempfile.TemporaryFile(dir='conf' if os.listdir() != ['run'] else None).close()
import helper, package.part, namespace.part
print(pickle.dumps(open).hex())
with open("conf/a.yaml") as file:
    print(file.name, file.read())
print(Path("conf/b").read_text() if Path("conf/b").is_file() and os.path.isdir("conf") else "missing")
print(helper.VALUE, package.part.VALUE, namespace.part.VALUE, runpy.run_path("conf/c.py")["VALUE"])
print(os.path.relpath(helper.__file__), os.path.relpath(__file__), inspect.getsource(helper), "old")
"""
MODULES = ("helper.py", "package/__init__.py", "package/part.py", "namespace/part.py", "conf/c.py")
FILES = {"train.py": READS, "conf/a.yaml": "old", "conf/b": "old", **dict.fromkeys(MODULES, "VALUE = 'old'")}


def start(project, files):
    for name, text in files.items():
        project.write(name, text)
    project.submit()


def edit(project, files):
    for name, text in files.items():
        project.write(name, text.replace("old", "newer"))


def copies(project):
    files = [file for file in project.paths.pinned.glob("*/copies/**/*") if file.is_file()]
    return {str(file).rpartition(f"{project.folder}/")[2]: file for file in files}


def test_restart_gets_the_first_files_and_a_resubmission_the_edits(project):
    start(project, FILES)
    project.output("train.py")  # so that the modules have .pyc files
    project.submit()
    first = project.output("train.py")
    assert {name: stat.S_IMODE(file.stat().st_mode) for name, file in copies(project).items()} == dict.fromkeys(
        FILES, 0o600
    )
    edit(project, FILES)
    project.restart()
    done = project.run("train.py", rank=1)
    assert done.stdout.split() == first, done.stderr
    assert all(f"{project.folder / name} has changed: this restart uses" in done.stderr for name in FILES)
    project.submit()
    assert project.output("train.py") == [word.replace("old", "newer") for word in first]


@pytest.mark.parametrize("command", [None, ("sh", "-c", "python train.py")], ids=["direct", "wrapped"])
def test_restart_gets_deleted_files(project, command):
    start(project, FILES)
    first = project.output("train.py", command=command)
    for path in set(project.folder.iterdir()) - {project.paths.root}:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    project.restart()
    assert project.output("train.py", command=command) == first


SPAWNS = """
import multiprocessing
def work():
    print("old")
if __name__ == "__main__":
    multiprocessing.get_context("spawn").Process(target=work).start()
"""


def test_spawned_workers_get_the_pinned_script(project):
    start(project, {"train.py": SPAWNS})
    project.output("train.py")
    edit(project, {"train.py": SPAWNS})
    project.restart()
    assert project.output("train.py") == ["old"]


def test_later_zygotes_import_what_the_first_did_unless_that_was_edited(project):
    files = {"train.py": "print('old')", "sitecustomize.py": "'old'"}  # imported before the bootstrap, as by a zygote
    project.options["environment"] = {"PYTHONPATH": str(project.folder)}
    start(project, files)
    assert pin_preload(project.paths.pinned, lambda: ["A=1", "torch"]) == ("A=1", "torch")
    project.output("train.py")
    edit(project, {"train.py": files["train.py"]})
    assert pin_preload(project.paths.pinned, lambda: ["A=2", "torch"]) == ("A=1", "torch")
    edit(project, files)
    assert pin_preload(project.paths.pinned, lambda: ["A=2", "torch"]) == ()


def test_edits_reach_first_attempts_and_restarts_without_pinning(project):
    files = {"train.py": "print(open('a.yaml').read())", "a.yaml": "old"}
    start(project, files)
    assert project.output("train.py") == ["old"]
    edit(project, files)
    assert project.output("train.py", replica=1) == project.output("train.py") == ["newer"]
    project.restart()
    project.options["pin_files"] = False
    assert project.output("train.py") == ["newer"]


WRITES = """
import os, pathlib, subprocess, sys
names = "opened replaced forked shell child other_rank".split()
if os.environ["RANK"] == "1":
    sys.exit(pathlib.Path("other_rank").write_text("new") and 0)
print(*(open(name).read() for name in [*names, "binary", "generated.yaml"]), flush=True)
if os.path.exists("removed"):
    print(open("removed").read())
    os.remove("removed")
open("opened", "w").write("new")
pathlib.Path("next").write_text("new")
os.replace("next", "replaced")
if not os.fork():
    pathlib.Path("forked").write_text("new")
    os._exit(0)
os.wait()
os.system("echo new > shell")
subprocess.run(["sed", "-i", "s/old/new/", "child"])
"""


def test_outputs_of_the_run_are_not_pinned(project):
    names = ("opened", "replaced", "forked", "shell", "child", "other_rank", "removed")
    start(project, {"train.py": WRITES, "binary": "\0old", **dict.fromkeys(names, "old")})
    project.output("train.py", rank=1)
    project.write("generated.yaml", "old")  # as by a wrapper
    project.output("train.py")
    project.write("generated.yaml", "new")
    project.write("binary", "new")  # as by torch.save
    project.restart()
    assert project.output("train.py") == ["new"] * 8


REPLACES = """
import os
print(*(open(f"{name}/state.json").read() for name in ("outputs", "latest", "last")))
for name in ("second", "next"):
    os.makedirs(name, exist_ok=True)
    open(f"{name}/state.json", "w").write("new")
open(os.path.realpath("outputs/state.json"), "w").write("new")
os.system("ln -sfn second latest; rm -r last && mv next last")
"""


def test_outputs_behind_links_and_in_replaced_folders_are_not_pinned(project):
    files = {f"{name}/state.json": "old" for name in ("../scratch", "first", "last")}
    (project.folder / "outputs").symlink_to("../scratch")
    (project.folder / "latest").symlink_to("first")
    start(project, {"train.py": REPLACES, **files})
    project.output("train.py")
    project.restart()
    assert project.output("train.py") == ["new"] * 3


def test_records_of_the_head_and_shared_caches_stay_current(project):
    names = ["run/saved.json", "../torchinductor_me/ab/kernel.py", "../hf_cache/info.json", "run/config.yaml"]
    files = dict.fromkeys(names, "old")
    start(project, {"train.py": f"for name in {names}: print(open(name).read())", **files})
    project.output("train.py")
    edit(project, files)
    project.restart()
    assert project.output("train.py") == ["newer", "newer", "newer", "old"]


def test_files_that_the_batch_script_generates_for_each_job_stay_current(project, monkeypatch):
    generated = dict.fromkeys(("hostfile", "../deepspeed.json", "launcher.yaml", "helper.py"), "old")
    names = ["hostfile", "../deepspeed.json", "helper.py", "before.yaml", "after.yaml"]
    command = "accelerate", "launch", "--config_file", "launcher.yaml", "train.py"
    files = {"train.py": f"for name in {names}: print(open(name).read())", **dict.fromkeys(names, "old"), **generated}
    start(project, files)
    assert not pin_command(command, project.environment(command))
    project.output("train.py")
    edit(project, files)
    job_start = int(time.time()) - 10
    monkeypatch.setenv("SLURM_JOB_START_TIME", str(job_start))
    begin_submission(project.paths, "7", ["7"])
    os.utime(project.folder / "before.yaml", (job_start - 5,) * 2)
    os.utime(project.folder / "after.yaml", (job_start + 600,) * 2)
    project.restart()
    assert not pin_command(command, project.environment(command))
    assert project.output("train.py") == ["newer", "newer", "old", "old", "old"]


POLLS = """
import time
from slurm_ft.train import report
print(open("control.json").read())
for _ in range(50 * (open("restarted").read() == "yes")):
    if open("flag").read() == "go":
        print("go")
        break
    time.sleep(0.3)
open("flag").close()
report(step=1)
print(open("control.json").read(), open("late.json").read())
"""


def test_control_files_stay_current(project):
    start(project, {"train.py": POLLS, "control.json": "old", "late.json": "old", "flag": "wait"})
    project.output("-c", "open('restarted', 'w').write('no')")
    assert project.output("train.py") == ["old"] * 3
    edit(project, {"control.json": "old", "late.json": "old", "flag": "go", "restarted": "yes"})
    project.restart()
    assert project.output("train.py") == ["old", "go", "newer", "newer"]


def test_waiting_for_a_network_file_system_is_not_polling(monkeypatch):
    reads = replaying.Reads()
    monkeypatch.setattr(replaying, "time", SimpleNamespace(monotonic=lambda: 0.05 * reads.count, thread_time=float))
    for _ in range(10):
        reads.add()
    assert not reads.is_polling


def test_data_sets_environments_and_credentials_are_not_copied(project):
    data = [f"data/{number}.json" for number in range(100)]
    others = [".cache/token", ".netrc", "env/lib/site-packages/module.py", "large.txt"]
    script = "import sys\nfor name in sys.argv[1:]: open(name).close()"
    start(project, {"train.py": script, **dict.fromkeys(data + others, "x"), "large.txt": "x" * (MAX_COPY_BYTES + 1)})
    project.output("train.py", *others, *data)
    assert set(copies(project)) == {"train.py", *data[:MAX_FILES_PER_DIRECTORY]}


@pytest.mark.parametrize(
    ("name", "script", "arguments"),
    [
        pytest.param("../outside.yaml", "open('../outside.yaml')", (), id="outside"),
        pytest.param("large.json", "open('large.json')", (), id="large"),
        pytest.param("native.cfg", "", ("--config=native.cfg",), id="named"),
        pytest.param("raw.yaml", "import os; os.open('raw.yaml', os.O_RDONLY)", (), id="descriptor"),
    ],
)
def test_change_to_a_file_that_cannot_be_pinned_stops_the_restart(project, name, script, arguments):
    content = "old" + " " * MAX_COPY_BYTES * (name == "large.json")
    start(project, {"train.py": f"{script}\nprint('trained')", name: content})
    project.output("train.py", *arguments)
    project.write(name, content)
    project.restart()
    assert project.output("train.py", *arguments) == ["trained"]
    edit(project, {name: content})
    project.restart()
    done = project.run("train.py", *arguments)
    assert (done.returncode, done.stdout) == (EXIT_PERMANENT, "")
    assert f"{(project.folder / name).resolve()} has changed" in done.stderr


COMPILES = """
import torch
def function(x):
    open("a.yaml").close()
    return x + 1
torch.compile(function, backend="eager")(torch.ones(1))
print(torch._dynamo.utils.counters["frames"]["total"])
"""


@pytest.mark.tier("long")
def test_torch_compile_does_not_trace_the_hook(project):
    start(project, {"train.py": COMPILES, "a.yaml": ""})
    assert project.output("train.py", rank=1) == project.output(command=("env", "-i", sys.executable, "train.py"))


WRAPPER = """
source "$(dirname "$0")/env.sh"  # not unused.sh
echo "export A=$RANDOM" > generated.sh; . generated.sh
source ../conda/etc/profile.d/conda.sh; source ../venv/bin/activate
accelerate launch --config_file launcher.yaml train.py "$1"
python evaluate.py later.yaml
"""
WRAPPER_FILES = {
    "jobs/train.sh": True, "jobs/env.sh": True, "launcher.yaml": True, "unread.yaml": True,
    "unused.sh": False, "generated.sh": False, "train.py": False, "read.yaml": False, "later.yaml": False,
    "../conda/etc/profile.d/conda.sh": False, "../venv/bin/activate": False,
}  # fmt: skip


def test_change_to_a_wrapper_stops_the_restart(project):
    files = {**dict.fromkeys(WRAPPER_FILES, ""), "jobs/train.sh": WRAPPER}
    command = "bash", "jobs/train.sh", "read.yaml", "unread.yaml"
    start(project, files)
    assert not pin_command(command, project.environment(command))
    project.output("-c", "open('read.yaml')")
    project.restart()
    for name, stops in WRAPPER_FILES.items():
        project.write(name, "edited")
        assert (os.path.basename(name) in pin_command(command, project.environment(command))) == stops, name
        project.write(name, files[name])


@pytest.mark.parametrize(
    ("line", "python_reads", "stops"),
    [
        ("cp c.yaml $OUT/", False, True),
        ("cp c.yaml $OUT/", True, False),
        ("LR=$(awk '/^lr:/{print $2}' c.yaml)", True, True),
        ('CONFIG=c.yaml; LR="$(yq .lr ${CONFIG})"', False, True),
        ("UNUSED=c.yaml", False, False),
    ],
)
def test_change_to_a_config_that_the_shell_reads_stops_the_restart(project, line, python_reads, stops):
    command = "bash", "train.sh"
    start(project, {"train.sh": line, "c.yaml": "lr: 1"})
    assert not pin_command(command, project.environment(command))
    project.output("-c", "open('c.yaml')" if python_reads else "pass")
    project.restart()
    project.write("c.yaml", "lr: 2")
    assert ("c.yaml" in pin_command(command, project.environment(command))) == stops


@pytest.mark.parametrize(
    ("text", "written"),
    [
        ("python a.py c.yaml 2>&1 | tee -a log", ["log"]),
        ("for x in 1 2; do sed -i s/a/b/ c.yaml; done", ["c.yaml"]),
        ("rm -r last/ ./ && mv a.yaml out/", ["last/", "a.yaml"]),
        ("sed s/a/b/ c.yaml>d.yaml # > e.yaml", ["d.yaml"]),
        ("cp c.yaml out/c.yaml && cp c.yaml . && echo 'unclosed", ["out/c.yaml"]),
    ],
)
def test_files_that_a_shell_writes(text, written):
    assert [name for words in split_commands(text) for name in written_files(words)] == written
