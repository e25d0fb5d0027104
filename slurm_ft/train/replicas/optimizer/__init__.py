"""The parts of ReplicatedOptimizer. sync_step.py has the protocol between replicas and is the place to start."""
