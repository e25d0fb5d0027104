"""The parts of scripts/dev/verbs_check."""
