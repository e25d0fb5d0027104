"""Runs the ranks of a node in a container (`--image`). The agent itself stays outside."""
