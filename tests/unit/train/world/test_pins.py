"""A restart reads the user's files as the first attempt did, or warns. Outputs and control files stay current."""

import os
import shutil
import stat
import sys
import time
from pathlib import Path

import pytest

from slurm_ft.run_folder.submission import begin_submission
from slurm_ft.train.world.pins import MAX_COPY_BYTES, MAX_READS, check_command, pin_preload
from slurm_ft.train.world.recording import MAX_FILES_PER_DIRECTORY

READS = """
import inspect, os, pickle, runpy, tempfile
from pathlib import Path
tempfile.TemporaryFile(dir='conf' if os.listdir() != ['run'] else None).close()
import helper, package.part, namespace.part
print(pickle.dumps(open).hex())
with open("conf/a.yaml") as file:
    print(file.name, file.read())
print(Path("conf/b.toml").read_text() if Path("conf/b.toml").is_file() and os.path.isdir("conf") else "missing")
print(helper.VALUE, package.part.VALUE, namespace.part.VALUE, runpy.run_path("conf/c.py")["VALUE"])
print(os.path.relpath(helper.__file__), os.path.relpath(__file__), inspect.getsource(helper), "old")
"""
MODULES = ("helper.py", "package/__init__.py", "package/part.py", "namespace/part.py", "conf/c.py")
FILES = {"train.py": READS, "conf/a.yaml": "old", "conf/b.toml": "old", **dict.fromkeys(MODULES, "VALUE = 'old'")}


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
import multiprocessing, sys
def work():
    print("old")
if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    worker = context.Process(target=work)
    worker.start()
    worker.join()
"""


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_spawned_workers_get_the_pinned_script(project, method):
    start(project, {"train.py": SPAWNS})
    project.output("train.py", method)
    edit(project, {"train.py": SPAWNS})
    project.restart()
    assert project.output("train.py", method) == ["old"]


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
import os, pathlib, sys
names = [f"{name}.json" for name in "opened replaced forked other_rank generated".split()]
if os.environ["RANK"] == "1":
    sys.exit(pathlib.Path("other_rank.json").write_text("new") and 0)
print(*(open(name).read() for name in names), flush=True)
if os.path.exists("removed.json"):
    print(open("removed.json").read())
    os.remove("removed.json")
open("opened.json", "w").write("new")
pathlib.Path("next").write_text("new")
os.replace("next", "replaced.json")
if not os.fork():
    pathlib.Path("forked.json").write_text("new")
    os._exit(0)
os.wait()
"""


def test_outputs_of_the_run_are_not_pinned(project):
    names = (f"{name}.json" for name in ("opened", "replaced", "forked", "other_rank", "removed"))
    start(project, {"train.py": WRITES, **dict.fromkeys(names, "old")})
    project.write("generated.json", "old")  # as by a wrapper
    project.output("train.py")
    project.output("train.py", rank=1)
    project.write("generated.json", "new")
    project.restart()
    done = project.run("train.py")
    assert (done.stdout.split(), done.stderr) == (["new"] * 5, "")


REPLACES = """
import os, shutil
print(*(open(f"{name}/state.json").read() for name in ("outputs", "latest", "last")))
for name in ("second", "next"):
    os.makedirs(name, exist_ok=True)
    open(f"{name}/state.json", "w").write("new")
open(os.path.realpath("outputs/state.json"), "w").write("new")
os.system("ln -sfn second latest")
shutil.rmtree("last")
os.rename("next", "last")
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
    names = ["hosts.cfg", "../deepspeed.json", "helper.py", "before.yaml", "after.yaml"]
    files = {"train.py": f"for name in {names}: print(open(name).read())", **dict.fromkeys(names, "old")}
    start(project, files)
    project.output("train.py")
    edit(project, files)
    job_start = int(time.time()) - 10
    monkeypatch.setenv("SLURM_JOB_START_TIME", str(job_start))
    begin_submission(project.paths, "7", ["7"])
    os.utime(project.folder / "before.yaml", (job_start - 5,) * 2)
    os.utime(project.folder / "after.yaml", (job_start + 600,) * 2)
    project.restart()
    assert project.output("train.py") == ["newer", "newer", "old", "old", "old"]


READS_AGAIN = """
import os
from slurm_ft.train import report
print(open("table.json").read())
if os.environ["SLURM_FT_ATTEMPT"] != "1":
    {between}
    print(open("table.json").read())
else:
    {first_attempt}
"""


@pytest.mark.parametrize(
    ("first_attempt", "between", "expected"),
    [
        pytest.param("open('table.json')", "pass", ["old", "old"], id="read twice in the start-up"),
        pytest.param("pass", "pass", ["old", "newer"], id="not reached before, without a training"),
        pytest.param("open('table.json')", "report(step=1)", ["old", "newer"], id="after the start of a training"),
        pytest.param(f"[open('table.json') for _ in range({MAX_READS})]", "pass", ["newer"] * 2, id="polled"),
    ],
)
def test_only_the_reads_of_the_first_start_up_get_a_config_copy(project, first_attempt, between, expected):
    script = READS_AGAIN.format(first_attempt=first_attempt, between=between)
    start(project, {"train.py": script, "table.json": "old"})
    project.output("train.py")
    edit(project, {"table.json": "old"})
    project.restart()
    assert project.output("train.py") == expected


def test_content_that_a_program_overwrites_from_its_copy_is_kept(project):
    script = "import os\ntext = open('a.json').read()\nif os.path.exists('end'): open('a.json', 'w').write(text + '!')"
    start(project, {"train.py": script, "a.json": "old"})
    project.output("train.py")
    edit(project, {"a.json": "old", "end": ""})
    project.restart()
    backup = project.run("train.py").stderr.rpartition("the newer content is kept in ")[2].strip()
    assert Path(backup).read_text() == "newer"


def test_files_outside_the_working_directory_are_pinned_but_no_installed_package(project):
    script = """
import helper, library, installed
print(helper.X, library.X, installed.X, open("../a.yaml").read(), "old")
"""
    modules = dict.fromkeys(("../code/helper.py", "../shared/library.py", "../target/installed.py"), "X = 'old'")
    files = {"../code/train.py": script, "../a.yaml": "old", "../target/installed-1.dist-info/RECORD": "", **modules}
    project.options["environment"] = {"PYTHONPATH": "../shared:../target"}
    start(project, files)
    project.output("../code/train.py")
    edit(project, files)
    project.restart()
    assert project.output("../code/train.py") == ["old", "old", "newer", "old", "old"]


def test_further_ranks_record_nothing(project):
    start(project, FILES)
    project.output("train.py")
    before = set(project.paths.pinned.rglob("*"))
    project.output("train.py", rank=1)
    project.output("train.py", replica=1)
    assert {path for path in set(project.paths.pinned.rglob("*")) - before if "imports" not in path.parts} == set()


def test_copies_of_an_earlier_release_are_served(project):
    files = {"train.py": "print(open('a.yaml').read(), 'old')", "a.yaml": "old"}
    start(project, files)
    project.output("train.py")
    (lists,) = project.paths.pinned.glob("*/reads")
    shutil.rmtree(lists)
    lists.with_name("first.0").write_text("1")
    edit(project, files)
    project.restart()
    assert project.output("train.py") == ["old", "old"]


def test_data_sets_environments_and_credentials_are_not_copied(project):
    data = [f"data/{number}.json" for number in range(100)]
    others = [".cache/token", ".netrc", "env/lib/site-packages/module.py", "large.json"]
    script = "import sys\nfor name in sys.argv[1:]: open(name).close()"
    start(project, {"train.py": script, **dict.fromkeys(data + others, "x"), "large.json": "x" * (MAX_COPY_BYTES + 1)})
    project.output("train.py", *others, *data)
    assert set(copies(project)) == {"train.py", *data[:MAX_FILES_PER_DIRECTORY]}


@pytest.mark.parametrize(
    ("name", "script", "arguments"),
    [
        pytest.param("../prompts.txt", "open('../prompts.txt')", (), id="no config"),
        pytest.param("large.json", "open('large.json')", (), id="large"),
        pytest.param("native.cfg", "", ("--config=native.cfg",), id="named"),
        pytest.param("raw.yaml", "import os; os.open('raw.yaml', os.O_RDONLY)", (), id="descriptor"),
    ],
)
def test_change_to_a_file_that_cannot_be_pinned_gets_a_warning(project, name, script, arguments):
    content = "old" + " " * MAX_COPY_BYTES * (name == "large.json")
    start(project, {"train.py": f"{script}\nprint('trained')", name: content})
    project.output("train.py", *arguments)
    project.restart()
    assert project.run("train.py", *arguments).stderr == ""
    edit(project, {name: content})
    project.restart()
    done = project.run("train.py", *arguments)
    assert (done.returncode, done.stdout) == (0, "trained\n")
    assert f"{(project.folder / name).resolve()} has changed since the first attempt" in done.stderr


def test_checkpoint_that_the_run_has_deleted_gets_no_warning(project):
    """shutil.rmtree names each file by the descriptor of its folder."""
    script = "import os, shutil\nif os.path.isdir('old'): open('old/model.pt').close(); shutil.rmtree('old')"
    start(project, {"train.py": script, "old/model.pt": "weights"})
    project.output("train.py")
    project.restart()
    assert project.run("train.py").stderr == ""


COMPILES = """
import torch
def function(x):
    open("a.yaml").close()
    return x + 1
torch.compile(function, backend="eager")(torch.ones(1))
print(torch._dynamo.utils.counters["frames"]["total"])
"""


@pytest.mark.long
def test_torch_compile_does_not_trace_the_hook(project):
    start(project, {"train.py": COMPILES, "a.yaml": ""})
    assert project.output("train.py", rank=1) == project.output(command=("env", "-i", sys.executable, "train.py"))


@pytest.mark.parametrize("command", [("bash", "job"), ("./job",), ("bash", "-c", "source env.sh; python a.py > log")])
def test_change_to_a_wrapper_gets_a_warning(project, command):
    files = dict.fromkeys(("job", "env.sh", "a.py", "log"), "old")
    start(project, files)
    assert not check_command(command, project.environment(command))
    edit(project, files)
    project.restart()
    (warning,) = check_command(command, project.environment(command)).values()
    assert warning.startswith(f"{project.folder / ('env.sh' if '-c' in command else 'job')} has changed")
