"""Writes checkpoints and resumes them, for every front end. resume.py chooses among the states that stores offer."""
