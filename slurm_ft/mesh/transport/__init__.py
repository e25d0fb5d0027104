"""The connections from the client to the nodes, and from a node's host process or relay to its workers."""
