"""Runs job steps as processes on this machine."""
