"""Requests, collects and deletes checkpoints."""
