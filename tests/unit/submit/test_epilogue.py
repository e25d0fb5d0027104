"""What a requeue would cut off in a batch script."""

from pathlib import Path

import pytest

from slurm_ft.submit.scripts.epilogue import handles_time_limit
from slurm_ft.submit.scripts.script import parse
from slurm_ft.submit.scripts.script_checks import script_warnings


@pytest.mark.parametrize(
    ("lines", "warned_line", "is_handled"),
    [
        ("trap copy_back USR1\nRUN &\nwait", 3, True),
        ("RUN &\ntrap -- 'kill $!; sbatch $0' TERM SIGUSR1\nwait", 4, True),
        ("trap 'cp a b' 10\nRUN", 3, True),
        ("#SBATCH --requeue\ntrap copy_back usr1\nRUN", 4, False),
        ("trap 'rsync -a out ~' EXIT\nRUN", 3, False),
        ("cp data /tmp\nRUN\necho done\n/bin/cp -r out ~", 6, False),
        ("function back {\nkill $!\ncp a b\n}\ntrap back USR1\nRUN", 7, True),
        ("back() { cp a b; }\ntrap back EXIT\nRUN", 4, False),
        ("forward() { touch warned; kill -USR1 $!; }\ntrap forward USR1\nRUN", None, False),
        ("RUN || exit\ncp -r out ~", None, False),
        ("RUN && cp -r out ~", None, False),
        ("RUN\npython evaluate.py", None, False),
        ("# SLURM_FT --no-requeue\nRUN\ncp -r out ~", None, False),
        ("trap copy_back USR1\nexec RUN", None, False),
        ("trap '' USR1\nRUN\ntrap - USR1", None, False),
        ("trap clean_up INT\nRUN", None, False),
        ("RUN &\ntrap 'warned=1; kill -USR1 $!' USR1\nwait", None, False),
    ],
)
def test_work_after_the_run_is_found(lines, warned_line, is_handled):
    lines = lines.replace("RUN", "slurm-ft run -- python train.py")
    script = parse(f"#!/bin/bash\n#SBATCH --signal=B:USR1@120\n{lines}\n", Path("job"))
    places = [warning.partition(":")[0] for warning in script_warnings(script, 120) if "requeue" in warning]
    assert places == ([f"job, line {warned_line}"] if warned_line else [])
    assert handles_time_limit(script) == is_handled


@pytest.mark.parametrize(
    ("action", "is_requeued"),
    [
        ("echo warned | tee -a log", True),
        ('/usr/bin/logger -t job "$(date) $(cat pid | head -1) $(<pid)"', True),
        ('test -n "$pid" && [ -d /proc/$pid ] && [[ -e a ]] || false', True),
        ("if ps -p $pid | grep -q python; then log alive; fi", True),
        ("command -v logger && logger warned", True),
        ("log warned > >(tee log)", True),
        ("cat >>log <<END\nwarned\nEND", True),
        ("kill $(find_pid)", True),
        ("forward", True),
        ("./save | tee log", False),
        ("test -e a && save", False),
        ('log "$(sbatch job)"', False),
        ("logger `scontrol requeue 7`", False),
        ('test -n "$(echo $(save))"', False),
        ("echo a | tee >(upload)", False),
        ("cat /tmp/model > model", False),
        ("tee model < /tmp/model", False),
        ("rsync a b", False),
    ],
)
def test_trap_may_log_and_test(action, is_requeued):
    text = f"""#!/bin/bash
#SBATCH --signal=B:USR1@120
log() {{ local now=$(date); echo "$now $*" | tee -a log; }}
save() {{ log saving; cp a b; }}
rsync() {{ command rsync -a "$@"; }}
forward() {{
{action}
kill -USR1 $pid
}}
slurm-ft run -- python train.py &
trap forward USR1
wait
"""
    assert handles_time_limit(parse(text, Path("job"))) != is_requeued
