"""Fault injection, for testing how a run recovers."""
