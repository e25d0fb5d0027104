"""Entries of torch's flight recorder."""

import time


def entry(number, operation="all_reduce", group="0", done=False, size=8, age=100, line=1, backend="nccl", p2p=0):
    """Returns an entry as torch dumps it."""
    return {
        "process_group": (group, ""),
        "collective_seq_id": number,
        "p2p_seq_id": p2p,
        "is_p2p": operation.startswith(("send", "recv")),
        "profiling_name": f"{backend}:{operation}",
        "input_sizes": [[size]],
        "input_dtypes": ["Float"],
        "state": "completed" if done and backend != "gloo" else "scheduled",
        "retired": done,
        "time_created_ns": int((time.time() - age) * 1e9),
        "timeout_ms": 600_000,
        "frames": [
            {"filename": "/env/site-packages/torch/distributed/distributed_c10d.py", "line": 9},
            {"filename": "/home/me/train.py", "line": line},
        ],
    }
