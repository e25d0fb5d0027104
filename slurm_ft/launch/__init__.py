"""The back ends: slurm/, local/ and kubernetes/.

Each has a `Backend` (backend.py) with its capabilities, and a `Launcher` (base.py) that starts its job steps.
"""
