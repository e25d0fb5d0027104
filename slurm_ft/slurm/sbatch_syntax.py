"""The names of sbatch's options, and which of them take a value."""

from __future__ import annotations


def names(text: str) -> frozenset[str]:
    return frozenset(text.split())


NO_VALUE = names(
    "consolidate-segments contiguous external help hold ignore-pbs no-requeue overcommit oversubscribe "
    "parsable quiet reboot spread-job spread-segments stepmgr test-only usage use-min-nodes verbose "
    "version wait"
)
"""Options without a value."""
OPTIONAL_VALUE = names("exclusive get-user-env nice no-kill oom-kill-step propagate requeue resv-ports")
"""Options with an optional value, which must be attached with `=`."""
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
