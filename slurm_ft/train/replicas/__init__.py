"""Training with several replicas, on torchft. manager.py is the place to start."""
