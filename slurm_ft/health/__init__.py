"""Health checks that determine whether a node can train, for one node or for all nodes of a job."""
