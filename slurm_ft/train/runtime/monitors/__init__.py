"""Observes the user's program, for the statement of protection and the controller's detectors."""
