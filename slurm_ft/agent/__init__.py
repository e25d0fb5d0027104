"""The agent: the process on each node of a replica that starts, monitors and stops the node's ranks."""
