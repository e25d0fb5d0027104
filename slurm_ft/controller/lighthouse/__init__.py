"""Runs torchft's Lighthouse, and keeps its quorums safe across restarts and partitions."""
