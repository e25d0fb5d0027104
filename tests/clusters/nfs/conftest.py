"""Two nodes on the model, without Slurm."""

import ast
import contextlib
import subprocess
import sys

import pytest

from tests.clusters.nfs.model import REPOSITORY, Nfs

NEVER = 3600
NO_EXPIRY = dict.fromkeys(("lease", "directory_cache", "min_file_cache", "max_file_cache", "write_back"), NEVER)
INTERPRETER = """
import os, sys

sys.path.append(sys.argv[1])

def read(path):
    with open(path) as file:
        return file.read()

def write(path, text):
    with open(path, "w") as file:
        file.write(text)

for line in sys.stdin:
    print(repr(eval(line)), flush=True)
"""


class Node:
    """A process on one node that evaluates expressions."""

    def __init__(self, nfs, name):
        command = nfs.command(name, [sys.executable, "-IS", "-c", INTERPRETER, str(REPOSITORY)])
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def start(self, expression):
        print(expression, file=self.process.stdin, flush=True)

    def result(self):
        return ast.literal_eval(self.process.stdout.readline())

    def __call__(self, expression):
        self.start(expression)
        return self.result()

    def run(self, statements):
        self(f"exec({statements!r})")

    def kill(self):
        if self.process.returncode is None:
            self.process.kill()
            self.process.communicate()


@pytest.fixture
def mount(tmp_path):
    """Returns the model and the nodes `a` and `b`. Nothing expires unless the test says so."""
    with contextlib.ExitStack() as stack:

        def start(**options):
            nfs = Nfs(tmp_path, ["a", "b"], **NO_EXPIRY | options)
            nodes = [Node(nfs, "a"), Node(nfs, "b")]
            for node in nodes:
                stack.callback(node.kill)
            stack.callback(nfs.close)
            return nfs, *nodes

        yield start
