"""When and how a `titan` replica writes checkpoints and the final model. loading.py resumes from them.

Replicas are equal after a committed sync step, so one writes for all: the first in the quorum, of those with the fewest
failed writes. The formats are in saves.py (slurm-ft's) and dcp.py (torchtitan's).
"""

from slurm_ft.train.titan.storage.saving import TitanStorage

__all__ = ["TitanStorage"]
