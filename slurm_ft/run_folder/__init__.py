"""The files of a run: their paths, the event log and the lease."""
