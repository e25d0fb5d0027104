"""The data position of a `titan` training, for any torchtitan loader.

Each rank holds the committed position of every replica. The positions are exchanged with each commit, and travel with
the weights to a healing peer and into checkpoints. A replica therefore continues with the first batch that the model
has not seen, wherever its weights come from.

torchtitan's loaders cannot be resharded. So the data keeps the shards of the first job, one per replica of that job,
and a job with another replica count divides the batches of those shards evenly among its replicas (`Layout`).
A replica that has fallen behind is moved up to the others, and the batches in between go to the backlog (backlog.py).

With several DiLoCo fragments, the data of a failed sync step is not repeated, because the other fragments keep what
they have learned from it.
"""

from slurm_ft.train.titan.data.committed import CommittedLoader, Source
from slurm_ft.train.titan.data.loader import ReplicaLoader
from slurm_ft.train.titan.data.micro_batches import MicroBatchLoader
from slurm_ft.train.titan.data.readers import REPLAY_BATCHES

__all__ = ["REPLAY_BATCHES", "CommittedLoader", "MicroBatchLoader", "ReplicaLoader", "Source"]
