"""The parts of scripts/dev/skypilot_check."""
