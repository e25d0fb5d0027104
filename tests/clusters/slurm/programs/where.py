"""Prints the path of its Python, then reports steps until the given file exists."""

import runpy
import sys
from pathlib import Path

print(f"runs on {sys.executable}", flush=True)
runpy.run_path(str(Path(__file__).with_name("until.py")))
