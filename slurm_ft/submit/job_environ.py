"""Decides which environment variables a submitted job inherits.

sbatch exports the caller's environment. Variables from an enclosing job, rank or torchrun would be wrong in the new
job, so RULES drops them. `slurm-ft env` shows the result.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from slurm_ft import env
from slurm_ft.slurm.commands import SLURM_CONF_VARS


class Rule(NamedTuple):
    """Keeps or drops the variables that match `pattern`.

    A rule with `only_if_set` applies only if that variable is set. The first matching rule wins, and variables that
    match no rule are kept.
    """

    pattern: str
    drop: bool
    reason: str
    only_if_set: str = ""


SET_BY_AGENT = "|".join(item.name for item in env.VARIABLES if item.set_by in ("agent", "launcher"))

RULES = (
    Rule("|".join([*sorted(SLURM_CONF_VARS), "SLURM_CLUSTERS", "SLURM_TIME_FORMAT"]), False, "needed to reach Slurm"),
    Rule(SET_BY_AGENT, True, "set for an enclosing rank", env.SOCKET),
    Rule("|".join(item.name for item in env.VARIABLES if item.set_by == "submit"), True, "set for an enclosing job"),
    Rule(r"TORCHELASTIC_.*|(GROUP|ROLE)_(RANK|WORLD_SIZE|NAME)", True, "set by an enclosing torchrun"),
    Rule(r"SLURM_FT_.*", False, "a slurm-ft setting"),
    Rule(r"SBATCH_(ACCOUNT|PARTITION|QOS|CONSTRAINT|RESERVATION|CLUSTERS|WCKEY|NETWORK)", False,
         "your default for sbatch"),
    Rule(r"(SLURM|SLURMD|SRUN|SBATCH|SALLOC)_.*", True, "describes another job or would override this job's options"),
    Rule(r"(CUDA|HIP|ROCR|ZE)_VISIBLE_DEVICES|GPU_DEVICE_ORDINAL|ZE_AFFINITY_MASK", True,
         "selects the GPUs of an enclosing job", "SLURM_JOB_ID"),
    Rule(r"(PMI|PMI2|PMIX|PALS|OMPI)_.*", True, "set by an enclosing MPI job step", "SLURM_JOB_ID"),
)  # fmt: skip


def variables_to_drop(environ: Mapping[str, str], options: Sequence[str] = ()) -> dict[str, str]:
    """Returns the variables that the job must not inherit, each mapped to the reason.

    `options` are the script's #SBATCH options. An SBATCH_* variable would override the corresponding option, so it is
    dropped.
    """
    conflicting = {"SBATCH_" + option.lstrip("-").partition("=")[0].upper().replace("-", "_") for option in options}
    dropped = {name: "would override the job's own option" for name in environ if name in conflicting}
    for name in environ:
        rule = next((rule for rule in RULES if _matches(rule, name, environ)), None)
        if rule is not None and rule.drop:
            dropped.setdefault(name, rule.reason)
    return dropped


def _matches(rule: Rule, name: str, environ: Mapping[str, str]) -> bool:
    return (not rule.only_if_set or rule.only_if_set in environ) and re.fullmatch(rule.pattern, name) is not None


@contextlib.contextmanager
def submission_environment(options: Sequence[str] = ()) -> Iterator[None]:
    """Temporarily removes the variables that a job must not inherit from `os.environ`."""
    removed = {name: os.environ[name] for name in variables_to_drop(os.environ, options)}
    try:
        for name in removed:
            del os.environ[name]
        yield
    finally:
        os.environ.update(removed)
