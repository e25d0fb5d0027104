"""Gives a restarted replica the state of its peers."""
