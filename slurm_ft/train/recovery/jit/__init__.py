"""Just-in-time checkpoints: when a rank dies, the survivors write the state that DistributedDataParallel replicates.

- rank_state.py captures what differs between ranks. They exchange it before each update, so no death can lose it.
- store.py tracks when the tensors are consistent, and writes and restores a checkpoint.
- buffers.py copies the large buffers, which change between updates.
- trigger.py starts the write: on the agent's command, on SIGTERM, after an NCCL error or after an uncaught exception.
- shares.py is the file format, and divides the work without a collective.
- catalog.py finds the checkpoints of a training, and chooses one.
"""
