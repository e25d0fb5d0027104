"""The undisturbed run of a scenario, without slurm-ft."""

import json
import os
import signal
import subprocess
import sys

from slurm_ft.util.processes import die_with_parent
from tests.processes.local.running import environment
from tests.processes.same_training import outcome, project

VARIABLES = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
SLOW_IMPORTS = {"keep": [], "trainer": ["transformers.trainer"], "lightning": ["lightning"]}


class Oracle:
    def __init__(self):
        self.server = subprocess.Popen(
            [sys.executable, project.HERE / "programs" / "oracle_server.py"],
            env=environment() | VARIABLES,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=die_with_parent(os.getpid(), signal.SIGKILL),
        )

    def run(self, scenario, folder, probe, actual, edit):
        """Returns the right outcome for the random states that `actual` has drawn, and for the trials it has begun."""
        folder.mkdir()
        project.write(scenario, folder, edit=edit, trials=len(outcome.trainings(scenario, actual)))
        records = probe / f"{folder.name}.jsonl"
        seeds = {f"{name}/{rank}": value for (name, rank), value in outcome.last_seeds(actual).items()}
        processes = [{"TRAINING": name} for name in scenario.trainings] if scenario.several == "shell" else [{}]
        for variables in processes:
            request = {
                "folder": str(folder),
                "ranks": scenario.ranks,
                "modules": ["torch._dynamo", "torch.distributed.fsdp", *SLOW_IMPORTS[scenario.front]],
                "variables": {"PROBE": str(probe), "ORACLE": str(records), "SEEDS": json.dumps(seeds), **variables},
            }
            print(json.dumps(request), file=self.server.stdin, flush=True)
            try:
                code = int(self.server.stdout.readline())
            except BaseException:  # after a test's timeout, the next one must not receive this reply
                self.close()
                self.__init__()
                raise
            assert code == 0, f"the script fails without slurm-ft:\n{(folder / 'output.txt').read_text()[-3000:]}"
        return outcome.read(folder, records)

    def close(self):
        self.server.kill()
        self.server.communicate()
