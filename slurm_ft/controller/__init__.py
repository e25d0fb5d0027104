"""The controller, which records the events of a run and carries out the decisions of `core`."""
