"""What the training state is, and how it is encoded."""
