"""Writes the files of a scenario: train.py, its modules, its config, and run.sh for a shell loop."""

import dataclasses
import json
import shutil
import sys
from pathlib import Path

import jinja2

HERE = Path(__file__).parent
TEMPLATES = jinja2.Environment(
    loader=jinja2.FileSystemLoader(HERE / "templates"),
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    keep_trailing_newline=True,
)
CONFIG = {"lr": 0.01, "data_seed": 0, "output": "out"}
NEXT_EXPERIMENT = {"lr": 0.03, "data_seed": 1, "output": "out-next"}
GUARD_MESSAGE = "has files, but no checkpoint"


def render(scenario, template, edit="no", trials=2):
    """`edit` is the value of `rerun` whose edit the user has made. A search ends when `trials` are complete."""
    values = dataclasses.asdict(scenario) | {"scenario": scenario, "python": sys.executable}
    return TEMPLATES.get_template(template).render(values, guard_message=GUARD_MESSAGE, edit=edit, trials=trials)


def write_config(scenario, folder, values):
    if scenario.directory == "hydra":
        # With microseconds, so that every start has another directory. JSON is valid YAML.
        values = values | {"hydra": {"run": {"dir": "${output}/${now:%Y-%m-%d}/${now:%H-%M-%S-%f}"}}}
    (folder / scenario.config_file).write_text(json.dumps(values, indent=2))


def write_script(scenario, folder, **options):
    (folder / "train.py").write_text(render(scenario, f"{scenario.front}.py.j2", **options))


def write(scenario, folder, **options):
    """Returns the command that runs the project in `folder`."""
    for module in ("task.py", "probe.py"):
        shutil.copy(HERE / "programs" / module, folder)
    write_config(scenario, folder, CONFIG)
    write_script(scenario, folder, **options)
    if scenario.several != "shell":
        return [sys.executable, "train.py"]
    (folder / "run.sh").write_text(render(scenario, "run.sh.j2"))
    return ["bash", "run.sh"]
