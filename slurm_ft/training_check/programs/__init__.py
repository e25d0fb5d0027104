"""The training scripts of the check. They run by path in the user's Python or container, which may lack slurm-ft."""
