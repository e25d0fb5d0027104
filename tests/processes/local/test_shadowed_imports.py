"""A run in a project whose files have the names of modules that slurm-ft uses."""

import json
import subprocess

from slurm_ft.node.rank_command import HOOK_DIR
from tests.processes.local.running import PYTHON

SHOW = "import json, os, sys; json.dump([os.environ['PYTHONPATH'], sys.path], open(sys.argv[1], 'w'))"


def test_working_directory_and_pythonpath_reach_only_the_users_code(run):
    project = run.folder
    module = project / "lib/python3.99/site-packages"
    for file in (project / "statistics.py", project / "selectors.py", module / "statistics.py", module / "zmq.py"):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"open('{project}/imported', 'a').write(__file__)\nraise ImportError(__file__)")
    (project / "src").mkdir()
    (project / "src/train.py").write_text(SHOW)
    run.environment["PYTHONPATH"] = str(module)
    subprocess.run([PYTHON, "src/train.py", "plain"], cwd=project, env=run.environment, check=True)

    options = ("--keeper=snapshot", '--health-check=echo "$PYTHONPATH" > checked')
    code, stderr = run.start(*options, command=(PYTHON, "src/train.py", "rank")).ended()

    assert code == 0, stderr
    assert not (project / "imported").exists()
    variable, path = json.loads((project / "plain").read_text())
    assert json.loads((project / "rank").read_text()) == [f"{HOOK_DIR}:{variable}", path]
    assert (project / "checked").read_text() == f"{module}\n"
