"""The public import path of `HostSpec`."""

from slurm_ft.core.spec import HostSpec

__all__ = ["HostSpec"]
