"""Saves a training state and resumes it. resume.py chooses among the states that the stores offer."""
