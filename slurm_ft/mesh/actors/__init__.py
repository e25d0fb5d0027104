"""The default mesh, `restart="process"`. The client supervises it, and restarts single processes."""
