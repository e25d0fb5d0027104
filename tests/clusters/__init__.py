"""Tests that start a cluster on this machine: Slurm, Kubernetes or the model of NFS."""
