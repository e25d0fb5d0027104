"""How sbatch reads a script: which lines, which words in them, and which options these are. Pure.

It reads `#SBATCH` lines from the top to the first command, cuts them into words with quoting rules of its own, and
hands these to getopt_long: a name may be shortened as long as one option fits, `-N2` is `-N 2`, and `-HQ` is two
options. A line `#SBATCH hetjob` begins the next component of a heterogeneous job.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

PREFIX = "#SBATCH"
BLANKS = " \t\v\f\r"
COMPONENT = ("hetjob", "packjob")


def names(text: str) -> frozenset[str]:
    return frozenset(text.split())


NO_VALUE = names(
    "consolidate-segments contiguous external help hold ignore-pbs no-requeue overcommit oversubscribe "
    "parsable quiet reboot spread-job spread-segments stepmgr test-only usage use-min-nodes verbose "
    "version wait"
)
"""Options without a value."""
OPTIONAL_VALUE = names("exclusive get-user-env nice no-kill oom-kill-step propagate requeue resv-ports")
"""Options whose value, if there is one, stands behind a `=`."""
REQUIRED_VALUE = names(
    "account acctg-freq array batch bb bbf begin chdir cluster cluster-constraint clusters comment "
    "constraint container container-id context core-spec cores-per-socket cpu-freq cpus-per-gpu "
    "cpus-per-task deadline delay-boot dependency distribution error exclude export export-file extra "
    "extra-node-info gid gpu-bind gpu-freq gpus gpus-per-node gpus-per-socket gpus-per-task gres "
    "gres-flags hint input job-name kill-on-invalid-dep licenses mail-type mail-user mcs-label mem "
    "mem-bind mem-per-cpu mem-per-gpu mincpus network nodefile nodelist nodes ntasks ntasks-per-core "
    "ntasks-per-gpu ntasks-per-node ntasks-per-socket ntasks-per-tres open-mode output partition power "
    "prefer priority profile qos reservation segment signal sockets-per-node switches tasks-per-node "
    "thread-spec threads-per-core time time-min tmp tres-bind tres-per-task uid wait-all-nodes wckey wrap"
)
NAMES = NO_VALUE | OPTIONAL_VALUE | REQUIRED_VALUE
SHORT = {
    "A": "account", "B": "extra-node-info", "C": "constraint", "D": "chdir", "F": "nodefile", "G": "gpus", "H": "hold",
    "J": "job-name", "L": "licenses", "M": "clusters", "N": "nodes", "O": "overcommit", "Q": "quiet", "S": "core-spec",
    "V": "version", "W": "wait", "a": "array", "b": "begin", "c": "cpus-per-task", "d": "dependency", "e": "error",
    "h": "help", "i": "input", "k": "no-kill", "m": "distribution", "n": "ntasks", "o": "output", "p": "partition",
    "q": "qos", "s": "oversubscribe", "t": "time", "v": "verbose", "w": "nodelist", "x": "exclude",
}  # fmt: skip
VARIABLES = {"SBATCH_TIMELIMIT": "time", "SBATCH_ARRAY_INX": "array", "SBATCH_MEM_PER_NODE": "mem",
             "SBATCH_REQ_SWITCH": "switches"}  # fmt: skip
"""sbatch's variables that are not called as the option is."""
ALIASES = {"no-requeue": "requeue", "tasks-per-node": "ntasks-per-node", "cluster": "clusters"}
"""Names of one and the same thing; the later one in a script counts."""


def header_lines(text: str) -> list[str]:
    """The lines before the first command."""
    lines = text.split("\n")
    end = next((number for number, line in enumerate(lines) if is_command(line)), len(lines))
    return lines[:end]


def is_command(line: str) -> bool:
    """Is this line neither empty nor a comment?"""
    rest = line.strip(BLANKS)
    return bool(rest) and not rest.startswith("#")


def split_line(line: str) -> list[str]:
    """The words behind the mark of a line. Raises ValueError for a quote without its other half."""
    found: list[str] = []
    word, quote, escaped = "", "", False
    for letter in line:
        if escaped:
            word, escaped = word + letter, False
        elif letter == "\\":
            escaped = True
        elif quote:
            word, quote = (word, "") if letter == quote else (word + letter, quote)
        elif letter in "\"'":
            quote = letter
        elif letter == "#":
            break
        elif letter not in BLANKS:
            word += letter
        elif word:
            found.append(word)
            word = ""
    if quote:
        raise ValueError(f"No closing quotation: there is a {quote} without its other half")
    return [*found, word] if word else found


def begins_component(found: Sequence[str]) -> bool:
    return bool(found) and found[0].lower() in COMPONENT


def parse_options(found: Iterable[str]) -> dict[str, str]:
    """What these words say, by long names; an option without a value has ''. What is no option is passed over."""
    said: dict[str, str] = {}
    rest = iter(found)
    for word in rest:
        if word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            name = expand_abbreviation(name)
            said.pop(ALIASES.get(name, name), None)
            said[ALIASES.get(name, name)] = value if equals or name not in REQUIRED_VALUE else next(rest, "")
        elif word.startswith("-"):
            said |= _parse_short_options(word[1:], rest)
    return said


def expand_abbreviation(name: str) -> str:
    """The name of which this is the beginning. One that is unknown (a site's own) or could be several stays."""
    if name in NAMES:
        return name
    fitting = [known for known in NAMES if known.startswith(name)]
    return fitting[0] if len({ALIASES.get(known, known) for known in fitting}) == 1 else name


def _parse_short_options(letters: str, rest: Iterator[str]) -> dict[str, str]:
    said: dict[str, str] = {}
    while letters:
        name, letters = SHORT.get(letters[0], letters[0]), letters[1:]
        if name in NO_VALUE:
            said[name] = ""
            continue
        said[name] = letters.removeprefix("=") or ("" if name in OPTIONAL_VALUE else next(rest, ""))
        break
    return said


def options_from_environ(surroundings: Mapping[str, str]) -> dict[str, str]:
    """What sbatch takes from its own variables, such as SBATCH_TIMELIMIT. They stand above the lines of a script."""
    said: dict[str, str] = {}
    for name, value in surroundings.items():
        if name.startswith("SBATCH_"):
            option = VARIABLES.get(name) or name.removeprefix("SBATCH_").lower().replace("_", "-")
            said |= {ALIASES.get(option, option): value} if option in NAMES else {}
    return said


def gpus_per_node(said: Mapping[str, str]) -> int | None:
    """How many GPUs each host of such a job has, by whatever words; None when the options do not say."""
    per_node = _count_gpus(said.get("gpus-per-node", "")) or _count_gpus(said.get("gres", ""), "gpu")
    if per_node is not None:
        return per_node
    nodes, total = said.get("nodes", "1"), _count_gpus(said.get("gpus", ""))
    if total is not None:
        return total // max(1, int(nodes)) if nodes.isdigit() and total % max(1, int(nodes)) == 0 else None
    per_task = _count_gpus(said.get("gpus-per-task", "")) or _count_gpus(said.get("tres-per-task", ""), "gpu")
    tasks = tasks_per_node(said) or "1"
    return per_task * int(tasks) if per_task is not None and tasks.isdigit() else None


def tasks_per_node(said: Mapping[str, str]) -> str:
    """How many processes srun starts on each host of such a job, where its options count them; else ''."""
    tasks, nodes = said.get("ntasks", ""), said.get("nodes", "1")
    if tasks.isdigit() and nodes.isdigit() and int(nodes):
        return str(max(1, int(tasks) // int(nodes)))
    return said.get("ntasks-per-node", "")


def uneven_gpus(said: Mapping[str, str]) -> str:
    """Why hosts of such a job cannot have as many GPUs as each other; '' if they can."""
    total, nodes = _count_gpus(said.get("gpus", "")), said.get("nodes", "")
    if total is None or not nodes.isdigit() or not int(nodes) or total % int(nodes) == 0:
        return ""
    return f"--gpus={said['gpus']} on {nodes} nodes gives some of them more than others"


def _count_gpus(text: str, kind: str = "") -> int | None:
    """The number in `4`, `a100:4`, `a100:2,h100:2`, and with a kind in `gpu:a100:4,nvme:1`, `gres/gpu=4` or `gpu`."""
    found = []
    for item in filter(None, text.split(",")):
        words = re.split(r"[:=]", re.sub(r"\(.*\)", "", item).removeprefix("gres/").removeprefix("gres:"))
        if kind and words[0] != kind:
            continue
        found.append(int(words[-1]) if words[-1].isdigit() else 1)
    return sum(found) if found else None
