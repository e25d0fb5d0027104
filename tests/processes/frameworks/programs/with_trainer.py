import signal
import sys

import torch
import transformers
from transformers import EarlyStoppingCallback, Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

import harness  # isort: skip (it patches torch, which would keep later imports out of the zygote)


LOOP = Trainer._inner_training_loop


class WithOwnLoop(Trainer):
    def _inner_training_loop(self, *args, **kwargs):
        return LOOP(self, *args, **kwargs)


class SavesOnSigterm(transformers.TrainerCallback):
    """What scripts for preemptible partitions do by themselves."""

    def __init__(self):
        self.is_signaled = False
        self.has_stopped = False
        signal.signal(signal.SIGTERM, self.on_signal)

    def on_signal(self, *_):
        self.is_signaled = True
        harness.log("sigterm")

    def on_step_end(self, args, state, control, **kwargs):
        signaled = torch.tensor(int(self.is_signaled))
        torch.distributed.all_reduce(signaled)
        if signaled:
            self.has_stopped = control.should_save = control.should_training_stop = True


class StartsEpochsAfresh(transformers.TrainerCallback):
    def on_epoch_begin(self, args, state, control, optimizer, **kwargs):
        optimizer.param_groups[0]["params"][0].data.mul_(0.9)
        optimizer.state.clear()


def wait_after_save_model(trainer):
    """In transformers 4.52, a rank may look for the best checkpoint before rank 0 has made it, and miss it."""
    save_model = trainer.save_model

    def save_and_wait(*args, **kwargs):
        save_model(*args, **kwargs)
        torch.distributed.barrier()

    trainer.save_model = save_and_wait


def train(folder, resumes=False, stream=False, augment=True, patience=0, own_loop=None, handler=False, **options):
    """The rank `own_loop` has a subclass that hides Trainer's loop."""
    defaults = {
        "use_cpu": not torch.cuda.is_available(),
        "max_steps": 14,
        "learning_rate": 1e-2,
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": harness.MICRO_BATCHES,
        "save_steps": 5,
        "eval_strategy": "steps",
        "eval_steps": 4,
        "logging_steps": 2,
        "report_to": "none",
        "disable_tqdm": True,
        "ddp_find_unused_parameters": False,
    }
    callbacks = [StartsEpochsAfresh()] if options.pop("epoch_hook", False) else []
    model = harness.Net()
    trainer = (WithOwnLoop if own_loop == harness.RANK else Trainer)(
        model,
        TrainingArguments(str(folder), **defaults | options),
        train_dataset=harness.Stream() if stream else harness.Data(augment=augment),
        eval_dataset=harness.Data(1),
        callbacks=[EarlyStoppingCallback(patience, 100.0)] if patience else callbacks,
    )
    if trainer.args.load_best_model_at_end and transformers.__version__.startswith("4."):
        wait_after_save_model(trainer)
    if handler:
        trainer.add_callback(on_sigterm := SavesOnSigterm())
    harness.Training.done = lambda: trainer.state.global_step
    trainer.train(get_last_checkpoint(folder) if resumes else None)
    if handler and on_sigterm.has_stopped:
        sys.exit()
    keys = ("step", "loss", "eval_loss", "grad_norm", "learning_rate")
    return model, [[entry.get(key) for key in keys] for entry in trainer.state.log_history]


if __name__ == "__main__":
    harness.main(train)
