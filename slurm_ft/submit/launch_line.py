"""The line of a script that launches the training, and what to write in its place. Pure.

People come with scripts that end in `srun python train.py` or `torchrun ... train.py`. `slurm-ft run` starts one
process per rank by itself, so what stands in front of the program goes, and the program and its arguments stay as they
are written, with their quotes and variables. No shell is run for it: what a script computes is not known here.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import PurePath

from slurm_ft.agent.launchers import MULTI_NODE_LAUNCHERS, PER_NODE_LAUNCHERS, detect_launcher, strip_launcher
from slurm_ft.rank_command import is_python, split_program_flag
from slurm_ft.submit import sbatch_lines
from slurm_ft.submit.sbatch_lines import is_command

REDIRECTION = r"(?:&|\d*)[<>]+&?[^\s;|&]*"
QUOTED = r"""\\.|"(?:[^"\\]|\\.)*"|'[^']*'"""
COMMENT = r"(?<!\S)\#[^\n]*"
LINE = re.compile(rf"(?:{QUOTED}|{COMMENT}|[^\n])+", re.DOTALL)
NO_COMMENT = re.compile(rf"({QUOTED})|{COMMENT}", re.DOTALL)
WORD = re.compile(rf"""(?<!\S){REDIRECTION}|(?:[^\s"'\\;&|<>]|{QUOTED}|\$\([^()]*\))+|[;&|]+|[<>]+""", re.DOTALL)
ENDS = re.compile(rf"[;&|<>]+|{REDIRECTION}")
KEYWORDS = ("if", "elif", "while", "until", "then", "do", "else", "{", "(", "time", "exec", "nohup", "eval", "env", "!")
"""A command may stand behind these."""
HERE_DOCUMENT = re.compile(r"""(<<-?[ \t]*['"]?(\w+)['"]?[^\n]*)\n.*?^\t*\2$""", re.DOTALL | re.MULTILINE)
ASSIGNMENT = re.compile(
    rf"""^[ \t]*(?:export[ ]+|local[ ]+|readonly[ ]+)?(\w+)=
    (?:"((?:[^"\\]|\\.)*)"|'([^']*)'|\(((?:{QUOTED}|[^()])*)\)|([^\s;"'(]+))""",
    re.DOTALL | re.MULTILINE | re.VERBOSE,
)
VARIABLE = re.compile(r"""(["']?)\$(?:(\w+)|\{(\w+)(?:\[[@*]\])?\})\1""")


def commands(text: str) -> Iterator[tuple[int, str]]:
    """The commands of a script without comments, each with its continuation lines and all lines of a quoted text, and
    the number of its first line."""
    text = text.replace("\r", "")
    number, counted = 1, 0
    for found in LINE.finditer(text):
        number += text.count("\n", counted, found.start())
        counted = found.start()
        line = NO_COMMENT.sub(lambda part: part[1] or "", found[0]).replace("\\\n", " ")
        if is_command(line):
            yield number, line.strip() if "'" in line or '"' in line else " ".join(line.split())


def without_documents(text: str) -> str:
    """The lines of here documents are no commands; the numbers of those behind them stay."""
    return HERE_DOCUMENT.sub(lambda found: found[1] + "\n" * found[0].count("\n"), text)


def names(line: str) -> list[str]:
    """The first words of all simple commands in a line: `a x | b && c` has three."""
    found, begins = [], True
    for word in WORD.findall(line):
        if re.fullmatch(r"[;&|]+", word):
            begins = True
        elif begins and word not in KEYWORDS and not re.match(r"\w+=", word):
            found.append(word)
            begins = False
    return found


def values(text: str) -> dict[str, list[str]]:
    """The words that the variables of a script hold, of those that it sets to a text or to a list."""
    return {
        name: WORD.findall(NO_COMMENT.sub(lambda part: part[1] or "", "".join(said).replace("\\\n", " ")))
        for name, *said in ASSIGNMENT.findall(text)
    }


def opened(words: Sequence[str], held: Mapping[str, Sequence[str]]) -> list[str]:
    """The words, where the first is a variable with those that it holds in its place."""
    known = dict(held)
    found = list(words)
    while found and (variable := VARIABLE.fullmatch(found[0])) and known.get(name := variable[2] or variable[3]):
        found[:1] = known.pop(name)
    return found


OURS = re.compile(r"slurm[-_]ft\b", re.IGNORECASE)
RUN = re.compile(r"""slurm[-_]ft["'}]*\s+run\b""")
EXEC = re.compile(r"\bexec\b[^;&|]*slurm[-_]ft\b", re.IGNORECASE)
OF_NO_USE = sbatch_lines.names(
    "fi done } ) wait exit conda module deactivate echo date printf sleep true : [ [[ test kill trap scontrol"
)
"""Commands behind the training that nobody misses when `exec` leaves them out: words for people, and what a script does
so that its job saves and comes back."""
LOOPS = ("for", "while", "until", "select")
SMALL = sbatch_lines.names("hostname nvidia-smi rocm-smi mkdir cp mv rm rsync tar ls env printenv date ray")
"""Programs that no script is written for: they look around, copy, or wait for orders."""
TRAINS = re.compile(r"(?:train|tune)[\w-]*\.(?:py|sh)\b|-m [\w.]*(?:train|tune)", re.IGNORECASE)
SHELLS = ("sh", "bash", "zsh", "dash", "ksh", "csh", "tcsh")
SOURCES = ("source", ".")

SRUN_ALONE = sbatch_lines.NO_VALUE | sbatch_lines.OPTIONAL_VALUE | sbatch_lines.names(
    "async bcast compress debugger-test disable-status exact external-launcher immediate interactive "
    "kill-on-bad-exit label multi-prog no-allocate overlap preserve-env pty quit-on-interrupt send-libs "
    "unbuffered wait-for-children whole x11"
)  # fmt: skip
SRUN_LETTERS = frozenset("XhHIKlZkOsEQuvV")
"""srun's options that take no word of their own."""
SURROUNDINGS = re.compile(r"container-(?!id|name)[\w-]+|environment|uenv|view")
"""srun's options, those of plugins too, that put a program into a container or the like."""
TORCHRUN_ALONE = sbatch_lines.names("standalone module no_python run_path use_env use-env no-python run-path help")
CONTAINERS = ("apptainer", "singularity", "podman", "docker", "enroot", "shifter", "podman-hpc")

RUNNERS = ("uv", "poetry", "pixi", "pipenv", "pdm", "conda", "mamba", "micromamba")
"""`uv run python train.py`: the program in an environment."""
AROUND = ("numactl", "taskset", "nice", "stdbuf", "nsys", "ncu", "rocprof")
"""Programs that start the one behind them."""


@dataclass(frozen=True)
class Launch:
    """A line that launches something: its number, its words as they are written, and the program's. `ranks` is how many
    processes a host gets by these words, `tasks` how many there are in all, `nodes` on how many hosts; '' when they do
    not say. `hidden` names a second script that may hold more. `variables` are set for this line alone; behind the
    `last` one no command follows that is of use. `srun` says that srun starts it over the hosts, `over` that some
    launcher does, `again` that it stands in a loop, `aside` that the script goes on meanwhile. `host` is what srun is
    told to start it on, and `lost` are options of srun's that the steps of slurm-ft do not have.
    """

    number: int
    line: str
    program: tuple[str, ...]
    ranks: str = ""
    tasks: str = ""
    nodes: str = ""
    hidden: str = ""
    variables: tuple[str, ...] = ()
    last: bool = True
    srun: bool = False
    over: bool = False
    again: bool = False
    aside: bool = False
    host: str = ""
    lost: tuple[str, ...] = ()

    @property
    def weight(self) -> tuple[bool, bool, bool, int]:
        """The heaviest line of a script is its training: what looks around or copies files is not, and what a launcher
        starts rather than what runs on one host, what is called so, and the last of those."""
        trains = TRAINS.search(" ".join(self.program)) is not None
        return PurePath(self.program[0]).name not in SMALL, self.over, trains, self.number


def starts_a_run(text: str) -> bool:
    """Is there anything of slurm-ft's in the commands of this script?"""
    return any(OURS.search(line) for _, line in commands(text))


def calls_run(text: str) -> bool:
    """Is `slurm-ft run` itself among the commands?"""
    return any(RUN.search(line) for _, line in commands(text))


def shell_goes_on(text: str) -> bool:
    """Does the script's shell stay and have something to do when its run is over? A signal to it would end that."""
    return calls_run(text) and not any(EXEC.search(line) for _, line in commands(text))


def own_run(text: str) -> tuple[int, list[str], list[str]] | None:
    """The first `slurm-ft run` of a script: the number of its line, its options and its program, as they are written.
    None without one, and for one without the `--` that tells them apart."""
    for number, line in commands(without_documents(text)):
        found = RUN.search(line)
        if found is None:
            continue
        words = WORD.findall(line[found.end() :])
        end = next((place for place, word in enumerate(words) if ENDS.fullmatch(word)), len(words))
        at = words.index("--") if "--" in words[:end] else -1
        return (number, words[:at], words[at + 1 : end]) if at >= 0 else None
    return None


def launches(text: str) -> list[Launch]:
    """All lines that start a program over the hosts or a Python program, and those that go on in a second script."""
    text = without_documents(text)
    held = values(text)
    lines = list(commands(text))
    last = max((number for number, line in lines if not OF_NO_USE.issuperset(names(line))), default=0)
    cleans_up = any(_cleans_up(WORD.findall(line)) for _, line in lines)
    found, depth = [], 0
    for number, line in lines:
        words = re.split(r"[\s;]+", line)
        depth += (words[0] in LOOPS) - ("done" in words)
        launch = _launch(number, line, held)
        if launch is not None:
            found.append(replace(launch, last=number == last and not depth and not cleans_up, again=depth > 0))
    return found


def unprotected(text: str) -> Launch | None:
    """The line that starts the program of the script's own run by another launcher, as in the other half of an `if`."""
    own = own_run(text)
    files = {word for word in own[2] if word.endswith(".py")} if own else set()
    beside = (launch for launch in launches(text) if launch.over and not OURS.search(launch.line))
    return next((launch for launch in beside if not files.isdisjoint(launch.program)), None)


def _launch(number: int, line: str, held: Mapping[str, Sequence[str]]) -> Launch | None:
    words = WORD.findall(line)
    variables = []
    while words and (words[0] in KEYWORDS or re.match(r"\w+=", words[0])):
        variables += [words[0]] if "=" in words[0] else []
        words.pop(0)
    end = next((place for place, word in enumerate(words) if ENDS.fullmatch(word)), len(words))
    found = Launch(number, line, tuple(words[:end]), variables=tuple(variables), aside=words[-1:] == ["&"])
    while (inner := _without_launcher(found, held)) is not None:
        found = inner
    if not found.program:
        return None
    first = PurePath(opened(found.program, held)[0].strip("\"'")).name
    hidden = _second_script(found.program)
    over = found.over or first in PER_NODE_LAUNCHERS | MULTI_NODE_LAUNCHERS
    inside = first in CONTAINERS + AROUND or (first in RUNNERS and found.program[1:2] == ("run",))
    if not over and not inside and not is_python(first) and not hidden:
        return None
    return replace(found, hidden=hidden, over=over)


def _without_launcher(launch: Launch, held: Mapping[str, Sequence[str]]) -> Launch | None:
    """The same without the launcher in front of its program, and with what that was told; None where none is that we
    can do without."""
    words = opened(launch.program, held)
    words[1:] = split_program_flag([word.strip("\"'") for word in words[:1]] + words[1:])[1:]
    name = detect_launcher([word.strip("\"'") for word in words])
    if name == "srun":
        rest, said = _behind(words[1:], SRUN_ALONE, SRUN_LETTERS, held)
        return replace(
            launch,
            program=tuple(rest),
            ranks=said.get("ntasks-per-node", ""),
            tasks=said.get("ntasks") or said.get("n", ""),
            host=said.get("nodelist") or said.get("w", ""),
            lost=tuple(name for name in said if SURROUNDINGS.fullmatch(name)),
            srun=True,
            over=True,
        )
    if name == "torchrun":
        at = words.index("-m") if is_python(words[0].strip("\"'")) else -1
        rest, said = _behind(words[at + 2 if at > 0 else 1 :], TORCHRUN_ALONE, frozenset("m"), held)
        if not said.keys() & {"no_python", "no-python"}:
            rest = [*(words[:at] if at > 0 else ["python"]), *(["-m"] if said.keys() & {"m", "module"} else []), *rest]
        ranks = said.get("nproc_per_node") or said.get("nproc-per-node") or launch.ranks
        return replace(launch, program=tuple(rest), ranks=ranks, nodes=said.get("nnodes", ""), over=True)
    if name in MULTI_NODE_LAUNCHERS and (program := strip_launcher(words)):
        count = re.search(r"(?:^| )--?(?:np|n|c) (\S+)", " ".join(words[: -len(program)]))
        return replace(launch, program=program, tasks=count[1] if count else "", srun=True, over=True)
    return None


def _second_script(words: Sequence[str]) -> str:
    """The shell script that these words run, or ''."""
    name = PurePath(words[0]).name or words[0]
    if name in SHELLS or name in SOURCES:
        rest = [word for word in words[1:] if not word.startswith("-")]
        return "" if "-c" in words[1:3] or "-lc" in words[1:3] or not rest else rest[0]
    return words[0] if name.endswith((".sh", ".bash", ".sbatch", ".slurm")) else ""


def _cleans_up(words: Sequence[str]) -> bool:
    """Is this a trap for the script's end? `exec` would leave it out."""
    return words[:1] == ["trap"] and not {"EXIT", "0"}.isdisjoint(words[2:])


def _behind(
    words: Sequence[str], alone: frozenset[str], letters: frozenset[str], held: Mapping[str, Sequence[str]]
) -> tuple[list[str], dict[str, str]]:
    """The words behind a launcher's options, and the options, also those that a variable holds."""
    said: dict[str, str] = {}
    rest = _without_options(words, held)
    while rest and rest[0].startswith("-") and rest[0] != "--":
        word = rest.pop(0)
        name, equals, value = word.lstrip("-").partition("=")
        takes = name not in alone if word.startswith("--") else len(word) == 2 and word[1] not in letters
        if takes and not equals and rest:
            value = rest.pop(0)
        said[name] = value
        rest = _without_options(rest, held)
    return rest[rest[:1] == ["--"] :], said


def _without_options(words: Sequence[str], held: Mapping[str, Sequence[str]]) -> list[str]:
    """The words, where the first is a variable that holds options with these in its place. One that the script does not
    set holds options if the program stands behind it."""
    inside = opened(words, held)
    if inside[:1] and inside[0].startswith("-"):
        return inside
    unknown = VARIABLE.fullmatch(words[0]) if words and inside == list(words) else None
    behind = words[1:2]
    return list(words[1:]) if unknown and behind and (behind[0] == "-m" or behind[0].endswith(".py")) else list(words)


def advice(launch: Launch, options: Mapping[str, str]) -> str:
    """What to do with this line, in a script with these `#SBATCH` options."""
    line = line_to_write(launch, options)
    if launch.again and launch.host:
        return f"write in place of the loop that starts it on each host: {line}"
    if launch.again and launch.aside:
        return f"a job has one run at a time: make the loop a job array, with #SBATCH --array; then write: {line}"
    if launch.lost:
        return (
            f"slurm-ft's own steps have no --{launch.lost[0]}: put the container in front of the program, as "
            f"`apptainer exec IMAGE` does, in {line}"
        )
    return f"write in its place: {line}"


def line_to_write(launch: Launch, options: Mapping[str, str]) -> str:
    """What to write in place of this line, in a script with these `#SBATCH` options."""
    nodes = options.get("nodes", "" if options.get("ntasks", "1") != "1" else "1")
    nodes = "" if "$" in launch.nodes else nodes  # the script is made for any number
    program, ranks = launch.program, _ranks(launch, options)
    on_one = not launch.srun and not launch.nodes  # no launcher brings it to the other hosts
    if detect_launcher(program) == "deepspeed" and nodes != "1" and on_one:
        program, ranks, on_one = strip_launcher(program) or program, "", False  # but this one does, from each
    extent = "--replicas 1" if on_one else f"--nodes-per-replica {nodes if nodes.isdigit() else '$SLURM_JOB_NUM_NODES'}"
    return " ".join(
        [
            *launch.variables,
            *(["exec"] if launch.last else []),
            "slurm-ft run",
            *([extent] if nodes != "1" else []),
            *([f"--ranks-per-node {ranks}"] if ranks else []),
            "--",
            *program,
            *(["&"] if launch.aside and not launch.last else []),
        ]
    )


def _ranks(launch: Launch, options: Mapping[str, str]) -> str:
    """How many processes the line starts on a host; '' where `slurm-ft run` starts as many by itself, one for each
    GPU."""
    gpus = sbatch_lines.gpus_per_node(options)
    asked = {**options, "ntasks": launch.tasks} if launch.tasks else options
    ranks = launch.ranks.strip("\"'") or (_tasks(asked) if launch.srun else "") or ("1" if gpus else "")
    return "" if ranks in ("auto", "gpu", "cpu", str(gpus)) else ranks


def _tasks(options: Mapping[str, str]) -> str:
    """How many processes srun starts on a host of such a job; '' when the lines do not say."""
    gpus = sbatch_lines.gpus_per_node(options)
    per_gpu, per_task = options.get("ntasks-per-gpu", ""), options.get("gpus-per-task", "").rpartition(":")[2]
    counted = sbatch_lines.tasks_per_node(options)
    if counted or not gpus:
        return counted
    return str(
        gpus * int(per_gpu) if per_gpu.isdigit() else gpus // max(1, int(per_task)) if per_task.isdigit() else ""
    )
