"""Runs job steps with srun."""
