"""A rank's place in the run, its channel to the agent, and what it measures."""
