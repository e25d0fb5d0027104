"""The trainer and the recovery methods that scripts/bench/recovery compares."""
