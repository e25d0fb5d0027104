"""What a rank reports of its protection. Ranks import this module, and may run an older Python."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, order=True)
class Protection:
    """What protects one training state. The field names are a wire format.

    Attributes:
        jit: The survivors of a failure write a just-in-time checkpoint.
        live: The keeper holds the tensors.
        snapshots: The keeper holds snapshots.
        snapshot_steps: The most training steps between two snapshots, or 0 if that is not fixed.
        snapshot_seconds: The longest time between two snapshots, if they are spaced by their cost.
        one_copy: The snapshots do not reach another node, although the run keeps copies.
        skips_restore: The script trains without having called `Kept.restore`, so it would load none of the above.
        peers: A torchft Manager heals this rank from other replicas.
        min_replicas: The fewest replicas with which that Manager commits.
        local_steps: Replicas train on their own between sync steps, as with DiLoCo.
        resumes: The program takes part in slurm-ft's checkpoints, and so is known to load them.
        own_checkpoints: It writes checkpoints without being asked.
        own_interval: How often it does, such as "500 steps", if that is known.
        unverified: None of those checkpoints has matched `--checkpoints` or the preset yet.
        mismatch: Why a restart would not continue from them, with the remedy.
        pattern: A value for `--checkpoints` that matches what the script saves.
        reason: Why a better protection is off.
        remedy: What the user can do about that.
        folder: In a pod, the framework's output directory, or else the working directory.
    """

    jit: bool = False
    live: bool = False
    snapshots: bool = False
    snapshot_steps: int = 0
    snapshot_seconds: int = 0
    one_copy: bool = False
    skips_restore: bool = False
    peers: bool = False
    min_replicas: int = 1
    local_steps: bool = False
    resumes: bool = False
    own_checkpoints: bool = False
    own_interval: str = ""
    unverified: bool = False
    mismatch: str = ""
    pattern: str = ""
    reason: str = ""
    remedy: str = ""
    folder: str = ""
