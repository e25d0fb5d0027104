"""How a step is started: by `srun` in an allocation (srun.py), or as processes of this machine (local.py). Here is what
both share: the allocation, what to start, how a process is watched, and how a host is checked.

`Session` is `session.json`, written once by a session's first head for heads on other hosts. The first one finds the
job in its surroundings (the batch step); one that takes over runs in a step of its own, and must not depend on what
Slurm says there.

A health check is any command: 0 says fit, anything else unfit, and what it printed says why (`ERROR: ...` first, as
`slurm-ft check` does).
"""
