"""Random tokens, from the same source as those of the standard `secrets`.

slurm-ft does not import that module in the user's processes, because projects have their own secrets.py.
"""

import os


def token_bytes(size: int) -> bytes:
    return os.urandom(size)


def token_hex(size: int) -> str:
    return token_bytes(size).hex()
