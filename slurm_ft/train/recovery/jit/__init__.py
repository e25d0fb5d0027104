"""Just-in-time checkpoints: when a rank dies, the survivors save the state that DistributedDataParallel replicates.

- requests.py gets that state from all ranks when rank 0 saves alone.
- store.py tracks when the tensors are consistent, and saves and restores a checkpoint.
- trigger.py starts the save: on the agent's command, on SIGTERM, or after an uncaught exception.
- shares.py cuts the tensors into pieces, and puts them together again.
- hand_over.py divides the pieces among the survivors without a collective, and gives them to a target (targets.py).

../catalog.py finds the checkpoints of a training, in the keepers' memory and in storage.
"""
