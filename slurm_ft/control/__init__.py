"""Controls a run from another process: save, stop, replace nodes and inject faults."""
