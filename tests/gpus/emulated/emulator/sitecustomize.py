"""Gives every Python process two emulated GPUs when it imports torch. ../environment.py activates it."""

import importlib.machinery
import os
import sys

INSTALLERS = {
    "torch": ("runtime.install", "collectives.install"),
    "torchft.process_group": ("nccl.install",),
    "slurm_ft.native.memory": ("node.order_flags",),
    "slurm_ft.agent.zygote.preload": ("node.add_device_file",),
}
"""The functions of `emulated_gpu` that receive each module after its import."""


class Finder:
    def find_spec(self, name, path, target=None):
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name in INSTALLERS else None
        if spec is None:
            return None
        original = spec.loader.exec_module

        def exec_module(module):
            if name == "torch":  # torch caches its device hooks on import
                importlib.import_module("emulated_gpu.library")
            original(module)
            for installer in INSTALLERS[name]:
                file, function = installer.split(".")
                getattr(importlib.import_module(f"emulated_gpu.{file}"), function)(module)

        spec.loader.exec_module = exec_module
        return spec


if os.environ.get("EMULATED_GPU"):
    sys.meta_path.insert(0, Finder())
