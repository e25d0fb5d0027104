"""The messages and connections between the processes of a run."""
