"""The `--training` option of `slurm-ft check`."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import click

from slurm_ft.cli import common
from slurm_ft.health.software import python_on_path
from slurm_ft.node.rank_command import IMAGE_PYTHON
from slurm_ft.settings import config
from slurm_ft.submit.batch_step import is_secondary_task
from slurm_ft.training_check import report
from slurm_ft.training_check.check import CheckRequest, TrainingCheck
from slurm_ft.training_check.launch import ScriptRunner
from slurm_ft.training_check.parts import PARTS
from slurm_ft.training_check.verdict import Result

TRAINING_TIMEOUT = 300.0
"""Seconds for one training. The first import of torch from a shared file system can take minutes."""


def check_training(options: Mapping[str, Any], timeout: float | None, as_json: bool) -> int:
    """Returns the exit code."""
    if is_secondary_task(os.environ):
        common.print_message("note: the first task runs the check on all nodes; it needs no srun")
        return 0
    request = _request(options, timeout or TRAINING_TIMEOUT)
    if "SLURM_JOB_ID" in os.environ and not request.is_in_job:
        common.print_message("note: this shell cannot start job steps, so only this machine is checked")
    check = TrainingCheck(request)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: sys.exit(128 + received))  # which stops the training, and cleans up
    try:
        results = _run_and_print(check, options["only"] or PARTS, as_json)
    finally:
        if check.close():
            common.print_message(f"\nnot part of the report: delete the logs in {check.folder} when you are done")
    verdicts = {result.verdict for result in results}
    return 0 if "passed" in verdicts and "failed" not in verdicts else 1


def _run_and_print(check: TrainingCheck, names: Collection[str], as_json: bool) -> list[Result]:
    """Prints each result as soon as it is known, unless all go into one JSON object."""
    echo = (lambda text: None) if as_json else click.echo
    started = time.monotonic()
    site = check.survey()
    description = check.describe(site)
    echo("\n".join([*report.site_lines(description), ""]))
    results = []
    for result in check.results([part for part in PARTS.values() if part.name in names], site):
        results.append(result)
        echo("\n".join(report.result_lines(result)))
    echo("\n" + report.summary(results, time.monotonic() - started, bool(site.gpus)))
    if as_json:
        faults = [{"host": "", "fault": f"{each.name}: {each.problems[0].text}"} for each in results if each.problems]
        training = {**description, "parts": [report.result_json(result) for result in results]}
        common.print_json({"schema": 1, "training": training, "faults": faults})
    return results


def _request(options: Mapping[str, Any], timeout: float) -> CheckRequest:
    settings = config.settings(os.environ, Path.cwd()).defaults()
    # A shell from ssh lacks the job's nodes, and one in a container lacks Slurm.
    is_in_job = {"SLURM_JOB_ID", "SLURM_JOB_NODELIST"} <= os.environ.keys() and shutil.which("srun") is not None
    site = settings if is_in_job else {}  # as in `slurm-ft run`
    image = options["image"] or site.get("image", "")
    runtime = options["container_runtime"] or site.get("container_runtime", "")
    run_options = [f"--image={image}", f"--container-runtime={runtime}"] if image else []
    run_options += [f"--bind={bind}" for bind in options["binds"]]
    run_options += [f"--env={variable}" for variable in options["environment"]]
    run_options += ["--no-zygote"] if options["no_zygote"] else []
    python = options["python"] or (IMAGE_PYTHON if image else python_on_path())
    return CheckRequest(
        launcher=ScriptRunner(python, run_options, timeout),
        parent=Path(options["shared"] or settings.get("runs", "runs")),
        is_in_job=is_in_job,
        gpus=options["gpus"],
        image=image,
        container_runtime=runtime,
    )
