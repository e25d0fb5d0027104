"""Keeps a program from destroying checkpoints, training in the wrong layout or loading another user's pickle."""
