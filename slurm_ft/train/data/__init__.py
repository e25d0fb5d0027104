"""Data loaders for several replicas. Their order of examples is a stored format."""
