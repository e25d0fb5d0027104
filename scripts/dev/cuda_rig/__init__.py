"""Runs the real CUDA build of torch without a GPU. See README.md."""
