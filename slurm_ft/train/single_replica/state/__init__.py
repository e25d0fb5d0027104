"""The parts of a training state that a restart needs, but a heal from a peer does not."""
