"""Recommends the size and settings of a run, and predicts its goodput by simulating the real restart policy."""
