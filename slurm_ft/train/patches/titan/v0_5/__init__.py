"""The interface, for torchtitan 0.5. The module that defines a name documents it.

Functions raise ValueError for a config that they cannot handle. An earlier version may import this package and replace
some names. So its modules call those through `titan.upstream`, and import what only 0.5 has when they use it.

Of the trainer and its `engine`, slurm-ft uses the public attributes directly. All ranks raise `ReplayMismatch` if
replayed passes differ. Its `rank` is the first to see that, in its `signature_mismatch`.
"""

# ruff: noqa: F401
# mypy: implicit-reexport
from torchtitan.components.checkpointer.utils import canonical_fqn
from torchtitan.components.data.loader import DataloaderExhaustedError
from torchtitan.components.optim.utils import init_optim_state
from torchtitan.observability import metrics
from torchtitan.observability.logging import init_logger
from torchtitan.observability.sdc_replayer import SDCReplayMismatch as ReplayMismatch

from slurm_ft.train.patches.titan.v0_5.attention import use_sdpa
from slurm_ft.train.patches.titan.v0_5.checkpoint import CheckpointManager, checkpointed, load_unsaved_weights
from slurm_ft.train.patches.titan.v0_5.config import (
    BATCH_UNIT,
    GLOBAL_BATCH,
    WITHOUT_GPU,
    WITHOUT_GRAPHS,
    check_config,
    check_features,
    chunked_length,
    debug_config,
    disable_traces,
    field_name,
    fragment_function,
    get_field,
    llama_config,
    load_config,
    local_batch,
    local_tokens,
    model_config,
    parallel_dims,
    replica_sections,
    seq_len,
    set_batch_size,
    set_field,
    set_learning_rate,
    small_8b_config,
    start_from,
    trains,
    unfuse_accumulation,
    validates,
    workarounds,
)
from slurm_ft.train.patches.titan.v0_5.data import (
    LIMITS_DOCUMENTS,
    LOADER_ARGUMENTS,
    BaseDataLoader,
    Packer,
    batch_shape,
    chat_function,
    dataset_name,
    make_batch,
    packing_extras,
    reads_plain_text,
    reads_repository,
    repeats,
    set_data_files,
    set_dataset_path,
    subset,
)
from slurm_ft.train.patches.titan.v0_5.hf import (
    cast_for_export,
    expert_width,
    rope_fields,
    rope_scaling,
    state_dict_adapter,
)
from slurm_ft.train.patches.titan.v0_5.loggers import OwnLoggers, wrap_metrics_log
from slurm_ft.train.patches.titan.v0_5.overrides import former_flags, parse_overrides
from slurm_ft.train.patches.titan.v0_5.trainer import (
    DATA_MESH,
    Engine,
    Trainer,
    around_clipping,
    expert_counts,
    joined_result,
    pass_result,
    replayed_steps,
    replaying,
)
