"""The interface of v0_3.py for torchtitan 0.4 and later. See there for what each name means."""

# ruff: noqa: F401
from torchtitan.components.checkpointer.utils import canonical_fqn
from torchtitan.components.data.loader import DataloaderExhaustedError
from torchtitan.components.optim.utils import init_optim_state
from torchtitan.observability import metrics
from torchtitan.observability.logging import init_logger
from torchtitan.observability.sdc_replayer import SDCReplayMismatch as ReplayMismatch

from slurm_ft.train.patches.titan.engine.attention import use_sdpa
from slurm_ft.train.patches.titan.engine.checkpoint import CheckpointManager, checkpointed
from slurm_ft.train.patches.titan.engine.config import (
    ACTIVATION_CHECKPOINT,
    BATCH_UNIT,
    GLOBAL_BATCH,
    WITHOUT_GPU,
    WITHOUT_GRAPHS,
    check_config,
    chunked_length,
    debug_config,
    expert_width,
    llama_config,
    load_config,
    local_batch,
    model_config,
    parallel_dims,
    replica_sections,
    seq_len,
    set_batch_size,
    set_learning_rate,
    small_8b_config,
    start_from,
    trains,
    unfuse_accumulation,
    validates,
)
from slurm_ft.train.patches.titan.engine.data import (
    LIMITS_DOCUMENTS,
    LOADER_ARGUMENTS,
    BaseDataLoader,
    Packer,
    batch_shape,
    chat_function,
    dataset_name,
    make_batch,
    reads_plain_text,
    reads_repository,
    repeats,
    set_data_files,
    set_dataset_path,
    subset,
)
from slurm_ft.train.patches.titan.engine.fields import field_name, get_field, set_field
from slurm_ft.train.patches.titan.engine.overrides import parse_overrides
from slurm_ft.train.patches.titan.engine.release import release
from slurm_ft.train.patches.titan.engine.trainer import (
    ALL_PASSES_AT_ONCE,
    DATA_MESH,
    TOKEN_COUNTS,
    Trainer,
    around_clipping,
    expert_counts,
    pass_result,
    replayed_steps,
    replaying,
)

MetricsProcessor = release.MetricsProcessor
cast_for_export = release.cast_for_export
packing_extras = release.packing_extras
rope_fields = release.rope_fields
rope_scaling = release.rope_scaling
wrap_metrics_log = release.wrap_metrics_log
