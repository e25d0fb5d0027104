"""The training mesh, `restart="replica"`. Its processes are the ranks of a run, which the controller restarts."""
