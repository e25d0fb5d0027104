"""A virtual Slurm cluster that runs the real head, controller and agents in one process, on a virtual clock.

Stories use `Cluster` (cluster.py). edges.py lists everything that is simulated.
"""
