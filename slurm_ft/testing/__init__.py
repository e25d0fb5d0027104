"""Real single-machine Slurm and Kubernetes clusters, and container images, for tests and trials."""
