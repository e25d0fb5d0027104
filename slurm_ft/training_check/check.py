"""Runs the check: surveys the nodes, then trains each part plainly and under slurm-ft."""

from __future__ import annotations

import dataclasses
import json
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from slurm_ft.agent.containers.runtimes import choose_runtime
from slurm_ft.errors import RunFailed, RunFolderError, SlurmFTError, UsageError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.placement import allocation_placement
from slurm_ft.train.patches.versions import find_version
from slurm_ft.training_check import parts, report
from slurm_ft.training_check.launch import PLAIN, Launcher, Outcome
from slurm_ft.training_check.parts import Node, Obstacle, Part, Plan, Site
from slurm_ft.training_check.verdict import Problem, Result, judge

BROKEN = Obstacle("plain DDP does not work", "fix that first")


@dataclass(frozen=True)
class Request:
    """What the user has asked for.

    Attributes:
        launcher: Starts the scripts.
        parent: A directory that all nodes share.
        is_in_job: Whether to train on the nodes of the current Slurm job, and not on this machine.
        gpus: The number of GPUs to use on each node, or None for all.
        image: The container image, or "".
        container_runtime: Its runtime, or "" for the default.
    """

    launcher: Launcher
    parent: Path
    is_in_job: bool
    gpus: int | None = None
    image: str = ""
    container_runtime: str = ""


class TrainingCheck:
    """Its run folders are in `folder`. `close` deletes them, unless their logs explain a failure."""

    def __init__(self, request: Request) -> None:
        """Raises SlurmFTError if it cannot run here."""
        if request.is_in_job and int(os.environ.get("SLURM_STEP_NUM_TASKS") or 1) > 1:
            raise UsageError("--training starts its own job steps on all nodes", "run it once, without srun")
        self._request = request
        self._nodes = len(allocation_placement(os.environ).hosts) if self._request.is_in_job else 1
        self._runtime = choose_runtime(request.image, request.container_runtime)[0] if request.image else ""
        self._has_logs = False
        try:
            request.parent.mkdir(parents=True, exist_ok=True)
            self.folder = Path(tempfile.mkdtemp(prefix=".check-", dir=request.parent)).absolute()
        except OSError as error:
            raise RunFolderError(
                f"cannot write to `{request.parent}`: {error.strerror}", "pass a directory of all nodes with --shared"
            ) from None

    def close(self) -> bool:
        """Returns whether `folder` stays."""
        if not self._has_logs:
            shutil.rmtree(self.folder, ignore_errors=True)
        return self._has_logs

    def survey(self) -> Site:
        """Raises RunFailed if torch does not run on all nodes, or lacks GPUs that the job has."""
        cluster = "slurm" if self._request.is_in_job else "local"
        options = (*parts.layout(cluster, 1, self._nodes, 1), *PLAIN)
        outcome = self._request.launcher.run(self.folder / "survey", options, "survey.py")
        names = {each.name for each in dataclasses.fields(Node)}
        nodes = [Node(**{k: v for k, v in each.data.items() if k in names}) for each in outcome.recorded("node")]
        if outcome.error or len(nodes) < self._nodes:
            self._has_logs = True
            raise RunFailed(
                f"torch does not start on all nodes: {self._redact(outcome.error) or 'a rank has reported nothing'}",
                "activate the environment that you train in, or name it with --python or --image. All nodes must "
                "reach the directory of --shared",
            )
        node = min(nodes, key=lambda each: each.gpus)
        is_on_node = not self._request.is_in_job or "SLURMD_NODENAME" in os.environ  # salloc may stay on the login node
        return Site(
            cluster=cluster,
            nodes=self._nodes,
            node=node,
            gpus=self._gpus_to_use(node, max(each.gpus for each in nodes)),
            can_run_locally=is_on_node and self._runtime not in ("pyxis", "oci"),
            has_lighthouse=find_version("torchft") is not None,
        )

    def _gpus_to_use(self, node: Node, most: int) -> int:
        """A check that quietly fell back to CPUs would pass, and prove nothing."""
        allocated = os.environ.get("SLURM_GPUS_ON_NODE", "")
        expected = self._request.gpus
        if expected is None:
            expected = most or (int(allocated) if allocated.isdigit() else 0)
        if node.gpus < expected:
            raise RunFailed(
                f"torch {node.versions['torch']} sees {node.gpus} of {expected} GPUs on a node",
                "use a torch that is built for these GPUs, and run `slurm-ft check --hosts`. --gpus 0 trains on CPUs",
            )
        return expected

    def describe(self, site: Site) -> dict[str, str]:
        try:
            slurm = "{}.{:02}".format(*SlurmClient().version()) if self._request.is_in_job else ""
        except SlurmFTError:
            slurm = "unknown"
        return {name: self._redact(text) for name, text in report.describe_site(site, slurm, self._runtime).items()}

    def _redact(self, text: str) -> str:
        folders = [str(self.folder), os.getcwd(), os.path.expanduser("~")]
        python = self._request.launcher.python
        private = [*folders, self._request.image, python if "/" in python else ""]
        return report.redact(text, [path for path in private if path != "/"])

    def results(self, selected: Iterable[Part], site: Site) -> Iterator[Result]:
        is_broken = False
        for part in selected:
            obstacle = BROKEN if is_broken else parts.obstacle(part, site)
            result = Result(part.name, part.title, obstacle) if obstacle else self._check(part, parts.plan(part, site))
            # Each further part would wait for the same timeout.
            is_broken |= part.name == "ddp" and any(problem.kind == "plain" for problem in result.problems)
            self._has_logs |= bool(result.problems)
            result.fallbacks = [self._redact(text) for text in result.fallbacks]
            result.problems = [Problem(kind, self._redact(text)) for kind, text in result.problems]
            yield result

    def _check(self, part: Part, plan: Plan) -> Result:
        """Another program can slow one training down, so that problem counts only if it comes twice."""
        result = self._compare(part, plan, part.name)
        if [problem.kind for problem in result.problems] == ["speed"]:
            return self._compare(part, plan, f"{part.name}-again")
        return result

    def _compare(self, part: Part, plan: Plan, name: str) -> Result:
        result = Result(part.name, part.title)
        faultless = {**plan.task, "is_protected": False, "kills": [], "abort_step": 0}
        plain = self._train(f"{name}-plain", plan.plain_options, part, faultless)
        if plain.error:
            result.problems.append(Problem("plain", f"the training fails without slurm-ft: {plain.error}"))
            return result
        protected = self._train(name, plan.protected_options, part, {**plan.task, "is_protected": True})
        judge(result, plan, plain, protected)
        return result

    def _train(self, name: str, options: tuple[str, ...], part: Part, task: dict[str, object]) -> Outcome:
        folder = self.folder / name
        try:
            return self._request.launcher.run(folder, options, part.script, json.dumps(task))
        finally:
            shutil.rmtree(RunPaths(folder).jit, ignore_errors=True)
