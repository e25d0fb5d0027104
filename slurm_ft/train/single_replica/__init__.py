"""Restarts a training that has no peer to heal from: with `keep`, Trainer, Lightning or a preset.

This is an optional part. Replicas and `titan` use it only for a keeper, and call it through slurm_ft/optional.py.

    The front ends
    keep.py, keeping.py       `keep` and its result `Kept`, through which all front ends use the keeper
    loop_recovery.py          the rest of a `keep` loop's recovery, with script_checkpoints.py for its own files
    loop_rules.py             refuses a new `keep` loop that a restart would not continue
    adapters/                 unmodified Trainer and Lightning scripts
    presets/                  programs with their own checkpoints

    Which training this is
    journal.py                the run's list of its trainings and their checkpoints
    opening.py, claiming.py   describe a training that starts, and find its entry
    migrations.py             the entries of earlier releases

    The stores, among whose states train/recovery/resume.py chooses
    memory/                   live state and snapshots in the keeper
    jit/                      just-in-time checkpoints
    disk.py, step_state.py    ordinary checkpoints, and the small state that completes them
    catalog.py                finds a training's stored states
    room.py                   warns early if a state would not fit

    state/, patches/          what only this part needs beyond train/state/ and train/patches/
"""
