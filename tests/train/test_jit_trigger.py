"""A rank that receives SIGTERM writes its just-in-time checkpoint before it dies."""

import signal
import threading

import replicas


def terminated_rank(checkpoint):
    from slurm_ft.train.recovery.jit import trigger

    def write(tick, stop):
        return 1, checkpoint.write_text("state")

    trigger.arm(write)
    signal.raise_signal(signal.SIGTERM)
    threading.Event().wait()  # a collective with a dead peer


def test_sigterm_is_delayed_until_the_checkpoint_is_written(tmp_path):
    rank = replicas.CONTEXT.Process(target=terminated_rank, args=(tmp_path / "checkpoint",))
    rank.start()
    rank.join(replicas.DEADLINE)
    rank.kill()
    assert rank.exitcode == -signal.SIGTERM
    assert [file.read_text() for file in tmp_path.iterdir()] == ["state"]
