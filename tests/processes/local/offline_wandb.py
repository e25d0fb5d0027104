"""The environment for programs that use the real W&B client."""

from __future__ import annotations

OFFLINE = {
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_X_DISABLE_STATS": "true",
    "WANDB_X_DISABLE_META": "true",
    "WANDB_CONSOLE": "off",
    "WANDB_SILENT": "true",
}
"""Disables W&B's network access and system monitoring."""
