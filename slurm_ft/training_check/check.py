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
from slurm_ft.core.events import Kind
from slurm_ft.errors import RunFailed, RunFolderError, SlurmFTError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.placement import allocation_placement
from slurm_ft.train.patches.versions import find_version
from slurm_ft.training_check import parts, report
from slurm_ft.training_check.launch import PLAIN, ScriptOutcome, ScriptRunner, StuckRun
from slurm_ft.training_check.parts import CheckPart, CheckSite, PartObstacle, PartPlan, SurveyedNode
from slurm_ft.training_check.verdict import Result, TrainingProblem, judge


@dataclass(frozen=True)
class CheckRequest:
    """What the user has asked for.

    Attributes:
        launcher: Starts the scripts.
        parent: A directory that all nodes share.
        is_in_job: Whether to train on the nodes of the current Slurm job, and not on this machine.
        gpus: The number of GPUs to use on each node, or None for all.
        image: The container image, or "".
        container_runtime: Its runtime, or "" for the default.
    """

    launcher: ScriptRunner
    parent: Path
    is_in_job: bool
    gpus: int | None = None
    image: str = ""
    container_runtime: str = ""


class TrainingCheck:
    """Its run folders are in `folder`. `close` deletes them, unless their logs explain a failure."""

    def __init__(self, request: CheckRequest) -> None:
        """Raises SlurmFTError if it cannot run here."""
        self._request = request
        self._nodes = len(allocation_placement(os.environ).hosts) if self._request.is_in_job else 1
        self._runtime = choose_runtime(request.image, request.container_runtime)[0] if request.image else ""
        self._has_logs = False
        try:
            request.parent.mkdir(parents=True, exist_ok=True)
            self.folder = Path(tempfile.mkdtemp(prefix=".check-", dir=request.parent)).absolute()
        except OSError as error:
            raise RunFolderError(
                f"cannot create a folder in `{request.parent}`: {error.strerror}",
                "pass a directory that all nodes share with --shared",
            ) from None

    def close(self) -> bool:
        """Returns whether `folder` stays."""
        if not self._has_logs:
            shutil.rmtree(self.folder, ignore_errors=True)
        return self._has_logs

    def survey(self) -> CheckSite:
        """Raises RunFailed if torch does not run on all nodes, or lacks GPUs that the job has."""
        cluster = "slurm" if self._request.is_in_job else "local"
        options = (*parts.layout(cluster, 1, self._nodes, 1), *PLAIN)
        outcome = self._run("survey", options, "survey.py")
        names = {each.name for each in dataclasses.fields(SurveyedNode)}
        nodes = [
            SurveyedNode(**{k: v for k, v in each.data.items() if k in names}) for each in outcome.recorded("node")
        ]
        if outcome.error or len(nodes) < self._nodes:
            self._has_logs = bool(outcome.logged(Kind.RANKS_STARTED))
            raise RunFailed(
                f"torch does not start on all nodes: {outcome.error or 'a rank has reported nothing'}",
                "the ranks use the `python` on your PATH, or --python and --image. All nodes must reach those, and the "
                "directory of --shared",
            )
        node = min(nodes, key=lambda each: each.gpus)
        is_on_node = not self._request.is_in_job or "SLURMD_NODENAME" in os.environ  # salloc may stay on the login node
        return CheckSite(
            cluster=cluster,
            nodes=self._nodes,
            node=node,
            gpus=self._gpus_to_use(node, nodes),
            can_run_locally=is_on_node and self._runtime not in ("pyxis", "oci"),
            has_lighthouse=find_version("torchft") is not None,
        )

    def _gpus_to_use(self, node: SurveyedNode, nodes: list[SurveyedNode]) -> int:
        """A check that quietly used fewer GPUs than the job has would pass, and prove too little."""
        expected = self._request.gpus
        if expected is None:
            expected = min(each.allocated_gpus for each in nodes) or max(each.gpus for each in nodes)
        if node.gpus < expected:
            raise RunFailed(
                f"torch {node.versions['torch']} sees {node.gpus} of {expected} GPUs on a node",
                "use a torch that is built for these GPUs, and run `slurm-ft check --hosts`. --gpus 0 trains on CPUs",
            )
        return expected

    def describe(self, site: CheckSite) -> dict[str, str]:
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

    def results(self, selected: Iterable[CheckPart], site: CheckSite) -> Iterator[Result]:
        """Skips the remaining parts once it is clear that each would only wait for its timeout."""
        blocker: PartObstacle | None = None
        for part in selected:
            obstacle = blocker or parts.obstacle(part, site)
            result = Result(part.name, part.title, obstacle) if obstacle else self._check(part, parts.plan(part, site))
            kinds = {problem.kind for problem in result.problems}
            if "stuck" in kinds or (part.name == "ddp" and not kinds.isdisjoint({"plain", "run"})):
                blocker = PartObstacle(f"{part.name} has failed", "fix that first, or select this part with --only")
            self._has_logs |= bool(result.problems)
            result.fallbacks = [self._redact(text) for text in result.fallbacks]
            result.problems = [TrainingProblem(kind, self._redact(text)) for kind, text in result.problems]
            yield result

    def _check(self, part: CheckPart, plan: PartPlan) -> Result:
        """Another program can slow one training down, so that problem counts only if it comes twice."""
        try:
            result = self._compare(part, plan, part.name)
            is_only_slow = [problem.kind for problem in result.problems] == ["speed"]
            return self._compare(part, plan, f"{part.name}-again") if is_only_slow else result
        except StuckRun as error:
            return Result(part.name, part.title, problems=[TrainingProblem("stuck", error.message)])

    def _compare(self, part: CheckPart, plan: PartPlan, name: str) -> Result:
        result = Result(part.name, part.title)
        faultless = {**plan.task, "is_protected": False, "kills": [], "abort_step": 0}
        plain = self._run(f"{name}-plain", plan.plain_options, part.script, json.dumps(faultless))
        if plain.error:
            result.problems.append(TrainingProblem("plain", f"the training fails without slurm-ft: {plain.error}"))
            return result
        protected = self._run(
            name, plan.protected_options, part.script, json.dumps({**plan.task, "is_protected": True})
        )
        judge(result, plan, plain, protected)
        return result

    def _run(self, name: str, options: tuple[str, ...], script: str, *arguments: str) -> ScriptOutcome:
        folder = self.folder / name
        try:
            outcome = self._request.launcher.run(folder, options, script, *arguments)
        except StuckRun:
            self._has_logs = True
            raise
        shutil.rmtree(RunPaths(folder).jit, ignore_errors=True)  # only the logs may stay
        return outcome
