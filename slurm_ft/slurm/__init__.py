"""A Slurm client, and parsers for Slurm's hostlists, times, memory sizes, states and command output."""
