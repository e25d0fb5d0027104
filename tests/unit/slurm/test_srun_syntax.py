"""Options are removed from an srun command line in every spelling that srun accepts."""

import pytest

from slurm_ft.launch.base import JobAllocation
from slurm_ft.launch.slurm.srun_command import helper_argv


@pytest.mark.parametrize(
    ("site", "kept"),
    [
        ("--label --unbuffered --gpu-bind=none", "--gpu-bind=none"),
        ("-lK -vu", "--kill-on-bad-exit --verbose"),
        ("--lab --unb --out=file --err file", ""),
        ("--output file -e file -ofile --mpi pmix --of-a-plugin=1", "--mpi=pmix --of-a-plugin=1"),
        ("-Jlu --overlap --of-a-plugin value", "-Jlu --overlap --of-a-plugin value"),
    ],
)
def test_helpers_get_no_output_options(site, kept):
    argv = helper_argv(JobAllocation("7", 1, options=tuple(site.split())), "name", ["node1"], ["true"])
    assert argv[argv.index("--export=ALL") + 1 : -1] == kept.split()
