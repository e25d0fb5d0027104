"""Runs at the start of the endpoints of monarch_rl.py. It records the actor's weights, and waits where a test asks."""

import asyncio
import hashlib
import json
import os
from pathlib import Path

from slurm_ft.monarch import SyncedRole

# isort: split
from monarch.actor import endpoint

FOLDER = Path(os.environ["GATE_FOLDER"])


async def enter(actor, method):
    role = type(actor).__name__
    call = {"role": role, "method": method, "pid": os.getpid(), "host": os.environ["SLURM_FT_HOST"]}
    if role == "Buffer":
        call["step"] = max((step for step, _ in actor.batches), default=-1)
        call["batches"] = len(actor.batches)
    else:
        call["step"] = actor.step
        weights = b"".join(tensor.numpy().tobytes() for tensor in actor.model.state_dict().values())
        call["weights"] = hashlib.sha256(weights).hexdigest()
    with open(FOLDER / "calls", "a") as file:
        file.write(json.dumps(call) + "\n")
    if method == "evaluate" and (FOLDER / "slow").exists():
        await asyncio.sleep(1)

    gate = f"{role}.{method}.{call['step']}"
    held = FOLDER / f"held-{gate}"
    try:
        (FOLDER / f"gate-{gate}").rename(held)  # only the first actor to arrive waits
    except FileNotFoundError:
        return
    held.write_text(json.dumps(call))
    while held.exists():
        await asyncio.sleep(0.1)


class Probed(SyncedRole):
    """Adds the probe to both ends of a transfer of weights."""

    @endpoint
    async def _team_state(self):
        await enter(self, "state")
        return await SyncedRole._team_state._method(self)

    async def ask(self, *call):
        await enter(self, "ask")
        return await super().ask(*call)

    def _handle_undeliverable_message(self, message):
        (FOLDER / f"undeliverable-{os.getpid()}").touch()
        return super()._handle_undeliverable_message(message)
