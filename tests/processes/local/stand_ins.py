"""Programs without torch that stand in for a sharded training and for a launcher."""

from pathlib import Path

SHARDED = str(Path(__file__).parent / "programs" / "sharded.py")

# A patched launcher's path through slurm-ft, without the seconds that importing torch takes.
QUICK_LAUNCHER = """
import sys
from slurm_ft.train.runtime import launcher
from slurm_ft.train.patches.launchers.launch import Launch, LaunchedProcess
argv = [sys.executable, *sys.argv[2:]]
launcher.run(Launch("quick", int(sys.argv[1]), (1, 2), lambda env: LaunchedProcess(argv, env)))
"""
