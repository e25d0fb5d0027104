"""Detects the failures that no agent reports."""
