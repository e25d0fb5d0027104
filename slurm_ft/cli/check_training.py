"""The `--training` option of `slurm-ft check`."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from slurm_ft.cli import common
from slurm_ft.health.software import python_on_path
from slurm_ft.node.rank_command import IMAGE_PYTHON
from slurm_ft.settings import config
from slurm_ft.training_check import report
from slurm_ft.training_check.check import Request, TrainingCheck
from slurm_ft.training_check.launch import Launcher
from slurm_ft.training_check.parts import PARTS

TRAINING_TIMEOUT = 300.0
"""Seconds for one training. The first import of torch from a shared file system can take minutes."""


def check_training(options: Mapping[str, Any], timeout: float | None, as_json: bool) -> int:
    """Prints each result as soon as it is known, and returns the exit code."""
    selected = [part for name, part in PARTS.items() if name in options["only"] or not options["only"]]
    check = TrainingCheck(_request(options, timeout or TRAINING_TIMEOUT))
    echo = (lambda text: None) if as_json else click.echo
    started = time.monotonic()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: sys.exit(128 + received))  # which stops the training, and cleans up
    results = []
    try:
        site = check.survey()
        description = check.describe(site)
        echo("\n".join([*report.site_lines(description), ""]))
        for result in check.results(selected, site):
            results.append(result)
            echo("\n".join(report.result_lines(result)))
    finally:
        if check.close():
            common.print_message(f"the logs are in {os.path.relpath(check.folder)}; delete it when you are done")
    echo("\n" + report.summary(results, time.monotonic() - started, bool(site.gpus)))
    failed = [result for result in results if result.problems]
    if as_json:
        faults = [{"host": "", "fault": f"{each.name}: {each.problems[0].text}"} for each in failed]
        training = {**description, "parts": [report.result_json(result) for result in results]}
        common.print_json({"schema": 1, "training": training, "faults": faults})
    has_passed = any(result.verdict == "passed" for result in results)
    return 0 if has_passed and not failed else 1


def _request(options: Mapping[str, Any], timeout: float) -> Request:
    settings = config.settings(os.environ, Path.cwd()).defaults()
    is_in_job = "SLURM_JOB_ID" in os.environ
    site = settings if is_in_job else {}  # as in `slurm-ft run`
    image = options["image"] or site.get("image", "")
    runtime = options["container_runtime"] or site.get("container_runtime", "")
    run_options = [f"--image={image}", f"--container-runtime={runtime}"] if image else []
    run_options += [f"--bind={bind}" for bind in options["binds"]]
    run_options += [f"--env={variable}" for variable in options["environment"]]
    run_options += ["--no-zygote"] if options["no_zygote"] else []
    python = options["python"] or (IMAGE_PYTHON if image else python_on_path())
    return Request(
        launcher=Launcher(python, run_options, timeout),
        parent=Path(options["shared"] or settings.get("runs", "runs")),
        is_in_job=is_in_job,
        gpus=options["gpus"],
        image=image,
        container_runtime=runtime,
    )
