"""The parts of ReplicatedOptimizer. sync_step.py has its step with other replicas, and is the place to start.
loop.py has `steps`, saving.py has `save`, and plain_step.py the step without replicas.

A restarted replica rejoins in four stages:

- It fetches its peers' step, data position and small entries of `extra`, such as schedulers. Under
  `optimizer.steps`, it also fetches a copy of their weights (preview.py).
- It runs one forward and backward pass, which compiles the model. Peers do not wait, and the gradient is discarded.
- It receives the weights and optimizer state directly into its own tensors, and applies the peers' average gradient.
- In the next step, it compares checksums of its parameters, schedulers and `extra` with its peers'. If they differ,
  that step is rejected, and the replica is healed once more.
"""
