"""What a node has, such as GPUs, CPUs and networks, and the command that starts a rank on it."""
