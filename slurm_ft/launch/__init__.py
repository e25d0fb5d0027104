"""Launchers, which start job steps with srun (srun.py), as local processes (local.py) or as pods (kubernetes/)."""
