"""Copies the Python environment of a run to the local disk of each node (`--stage`)."""
