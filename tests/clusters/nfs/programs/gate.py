"""Lets a test decide how far a program trains. Its files are in $GATE_FOLDER, which is not on the shared directory."""

import os
import time
from pathlib import Path

FOLDER = Path(os.environ["GATE_FOLDER"])


def wait_for(step, meanwhile=lambda: None):
    while step > int((FOLDER / "limit").read_text()):
        meanwhile()
        time.sleep(0.05)


def record(name, number):
    with open(FOLDER / name, "a") as file:
        file.write(f"{number}\n")


def recorded(name):
    path = FOLDER / name
    return [int(line) for line in path.read_text().split()] if path.exists() else []
