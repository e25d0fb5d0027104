"""An ordinary Trainer script under DDP. It does not know of slurm-ft."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from transformers import Trainer, TrainerCallback, TrainingArguments

if TYPE_CHECKING:
    from slurm_ft.training_check.programs.workload import BATCH_SIZE, Workload, adamw
else:
    from workload import BATCH_SIZE, Workload, adamw


class StepCounter(TrainerCallback):  # type: ignore[misc]
    def __init__(self, work: Workload) -> None:
        self._work = work

    def on_step_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._work.step = state.global_step + 1


def main() -> None:
    work = Workload()
    model = work.model().to(work.device)
    optimizer = adamw(model)
    optimizer.register_step_post_hook(lambda *_: work.updated(model))
    arguments = TrainingArguments(
        os.path.join(os.environ["SLURM_FT_RUN"], "output"),
        max_steps=work.task.steps,
        per_device_train_batch_size=BATCH_SIZE,
        lr_scheduler_type="constant",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
        use_cpu=not work.task.uses_gpu,
    )
    # Seven steps make an epoch, so that the resume must also find its place in a later one.
    data = [{"inputs": row} for number in range(7 * work.ranks) for row in work.batch(number)]
    counter = StepCounter(work)
    trainer = Trainer(model, arguments, train_dataset=data, optimizers=(optimizer, None), callbacks=[counter])
    trainer.train()
    work.finish()


if __name__ == "__main__":
    main()
