"""Replicas that train one model on the virtual cluster, with a model of torchft below slurm-ft's own code."""
