"""Just-in-time checkpoints: when a rank dies, the survivors save the state that DistributedDataParallel replicates.

- store.py tracks when the tensors are consistent, and saves and restores a checkpoint.
- exchange.py copies each rank's small state to its partners before an update, and to rank 0 when it saves alone.
- train/recovery/trigger.py starts the save: on the agent's command, on SIGTERM, or after an uncaught exception.
- shares.py cuts the tensors into pieces, and puts them together again.
- hand_over.py divides the pieces among the survivors without a collective, and gives them to a keeper or to storage.

../catalog.py finds the checkpoints of a training, in the keepers' memory and in storage.

The ranks also save when they are stopped, and after an NCCL error or timeout. They save when training ends too, so that
a failure while the script saves its result costs nothing. That last save is omitted if the framework has just saved a
large state. Under Trainer, weights that PEFT has frozen are omitted. Buffers and module state beyond 1 MiB are saved
from one survivor for all ranks. Beyond 1 GiB, they are saved as they are at the failure.

Each rank's own state is about 50 kB, plus its small buffers and module state, and reaches the host in one copy. The
rank reads it before and after the update, and once more around each group of step-end callbacks that may change it or
wait for another rank. Under Trainer, the host therefore waits for the GPU two more times per step.
"""
