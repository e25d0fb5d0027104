"""torch's clipping sees the average over replicas, and a gradient that comes after the average is refused."""

from __future__ import annotations

import concurrent.futures
import json
import os

import pytest

pytest.importorskip("torchft")

import torch
import torch.distributed as dist
from loop_workers import GLOBAL_BATCH, INPUTS, STEPS, network, replicated, start, wrapped
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.nn.utils import clip_grad_norm_, clip_grad_value_, clip_grads_with_norm_, get_total_norm

from slurm_ft.errors import UsageError
from slurm_ft.train import GlobalBatchLoader, global_rank, global_world_size

BATCHES = INPUTS.split(GLOBAL_BATCH)
LIMIT = 0.05


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


def by_norm(model, optimizer):
    return clip_grad_norm_(model.parameters(), LIMIT)


def by_value(model, optimizer):
    clip_grad_value_(parameters=model.parameters(), clip_value=LIMIT)


def in_two_calls(model, optimizer):
    norm = get_total_norm([each.grad.detach() for each in model.parameters() if each.grad is not None])
    clip_grads_with_norm_(model.parameters(), LIMIT, norm)
    return norm


def by_group(model, optimizer):
    first, *others = model.parameters()
    return clip_grad_norm_(first, LIMIT) + clip_grad_norm_(others, 2 * LIMIT)


def before_explicit_average(model, optimizer):
    norm = by_norm(model, optimizer)
    getattr(optimizer, "average_gradients", lambda: None)()
    return norm


def backward(model, x):
    model(x).square().mean().backward()


def own_share(step):
    return BATCHES[step].chunk(global_world_size())[global_rank()]


class Reference:
    """Plain PyTorch, which also shows that the clipping of other parameters starts no step."""

    def __init__(self):
        self.model = network()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, 0.9)

    def clipped(self, step, clip):
        self.optimizer.zero_grad()
        backward(self.model, BATCHES[step])
        return clip(self.model, self.optimizer)

    def compare(self, model):
        for actual, expected in zip(model.parameters(), self.model.parameters(), strict=True):
            torch.testing.assert_close(whole(actual), expected, rtol=0, atol=1e-12)


def run_in_two_replicas(start_run, program, *arguments, ranks=1):
    run = start_run(2, min_replicas=2)
    for replica in range(2):
        run.start(program, *arguments, replica=replica, ranks=ranks)
    assert run.join() == [0] * 2 * ranks, run.log(0) + run.log(1)
    return run


def clips_in_the_usual_place(kind, clips):
    """Takes two micro-batches in each step, and skips step 1 of each round."""
    start()
    model = wrapped(kind)
    optimizer = replicated(model)
    reference = Reference()
    for step in optimizer.steps(STEPS * len(clips)):
        clip = clips[step // STEPS]
        expected = reference.clipped(step % STEPS, clip)
        optimizer.zero_grad()
        for _ in range(2):
            get_total_norm(model.parameters())
            (model(own_share(step % STEPS)).square().mean() / 2).backward()
        norm = clip(model, optimizer)
        torch.testing.assert_close(whole(norm), expected, rtol=0, atol=1e-12)
        if step % STEPS != 1:
            assert optimizer.step()
            reference.optimizer.step()
            backward(model, INPUTS)
            clip(model, None)  # a measurement, which starts no step
            assert not optimizer.sync.is_concluded
    reference.compare(model)
    with pytest.raises(UsageError, match="additional step"):
        optimizer.step()


@pytest.mark.parametrize(
    ("kind", "clips"),
    [
        ("ddp", [by_norm, by_value, in_two_calls, by_group, before_explicit_average]),
        ("fsdp2", [by_norm, in_two_calls]),
    ],
    ids=["ddp", "fsdp2"],
)
def test_clipping_sees_the_average(start_run, kind, clips):
    run_in_two_replicas(start_run, clips_in_the_usual_place, kind, clips, ranks=2)


def clips_with_fsdp1():
    start()
    model = FullyShardedDataParallel(network().float(), device_id=torch.device("cpu"), use_orig_params=True)
    optimizer = replicated(model)
    backward(model, own_share(0).float())
    expected = Reference().clipped(0, by_norm)
    torch.testing.assert_close(model.clip_grad_norm_(LIMIT), expected.float())
    assert optimizer.step()


def test_method_of_fsdp1_sees_the_average(start_run):
    run_in_two_replicas(start_run, clips_with_fsdp1, ranks=2)


def skips_in_its_own_loop(is_scaled):
    start()
    model = network()
    optimizer = replicated(model)
    scaler = torch.amp.GradScaler("cpu", 4.0, enabled=is_scaled)
    reference = Reference()
    for step in range(STEPS):
        reference.clipped(step, by_norm)
        optimizer.zero_grad(set_to_none=False) if step == 2 else model.zero_grad()
        scaler.scale(model(own_share(step)).square().mean()).backward()
        if is_scaled:
            scaler.unscale_(optimizer)
        by_norm(model, optimizer)
        if step in (0, 3):
            scaler.step(optimizer)
            reference.optimizer.step()
            clip_grad_norm_(model.parameters(), torch.inf)  # for a log
        scaler.update()
    assert optimizer.current_step() == STEPS
    reference.compare(model)


@pytest.mark.parametrize("is_scaled", [False, True])
def test_own_loop_may_skip_a_clipped_step(start_run, is_scaled):
    run_in_two_replicas(start_run, skips_in_its_own_loop, is_scaled)


def has_other_gradients():
    """Replica 1 loses its first gradient to the initial weights, and later has fewer than its peer, or none."""
    start()
    is_second = global_rank() == 1
    model = torch.nn.ParameterList(torch.full((1,), float(global_rank())) for _ in range(2))
    optimizer = replicated(model)
    for used, clip, average in [(2, in_two_calls, [3, 4]), (1, in_two_calls, [3, 2]), (0, by_norm, [1.5, 2])]:
        optimizer.zero_grad()
        for index in range(used if is_second else 2):
            (model[index] * (3 + index)).sum().backward()
        expected = torch.tensor(average, dtype=torch.float32).norm()
        torch.testing.assert_close(clip(model, optimizer), expected)
        torch.testing.assert_close(torch.cat([each.grad for each in model]).norm().item(), LIMIT, rtol=1e-5, atol=0)
        assert optimizer.step()


def test_replicas_get_the_same_norm_from_different_gradients(start_run):
    run_in_two_replicas(start_run, has_other_gradients)


def compiles_its_clipping():
    start()
    model = network()
    optimizer = replicated(model)
    reference = Reference()
    parameters = list(model.parameters())

    @torch.compile(backend="eager")
    def compute(x):
        backward(model, x)
        clip_grad_norm_(parameters, LIMIT)

    in_one_graph = torch.compile(lambda: clip_grad_norm_(parameters, LIMIT), backend="eager", fullgraph=True)
    for step in optimizer.steps(STEPS):
        reference.clipped(step, by_norm)
        reference.optimizer.step()
        optimizer.zero_grad()
        if step % 2:
            backward(model, own_share(step))
            optimizer.average_gradients()
            in_one_graph()
        else:
            compute(own_share(step))
        optimizer.step()
    reference.compare(model)


def test_compiled_clipping_sees_the_average(start_run):
    run_in_two_replicas(start_run, compiles_its_clipping)


def as_from_an_earlier_release(optimizer):
    state = optimizer.state_dict()
    loop = json.loads(state["slurm_ft"])
    del loop["is_checked"]
    optimizer.load_state_dict(state | {"slurm_ft": json.dumps(loop)})
    optimizer.load_state_dict(optimizer.state_dict())  # its later checkpoints too


def clip_each_micro_batch(model, optimizer):
    optimizer.zero_grad()
    for _ in range(2):
        (model.weight.sum() * (1 + 2 * global_rank())).backward()
        clip_grad_value_(model.parameters(), 4.0)
    assert optimizer.step()
    return model.weight.grad.item()


def clips_too_early(how):
    start()
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = replicated(model, clips_average=how != "option")
    if how == "stored":
        as_from_an_earlier_release(optimizer)
    if how == "refused":
        with pytest.raises(UsageError, match="after clip_grad_norm_"):
            clip_each_micro_batch(model, optimizer)
        with pytest.raises(UsageError, match="clipped inside the loop"):
            for x in GlobalBatchLoader(torch.ones(4, 1), 1, optimizer):
                backward(model, x)
                by_norm(model, optimizer)
    else:
        assert clip_each_micro_batch(model, optimizer) == (2 if how == "alone" else (2 + 4) / 2)
        assert optimizer.current_step() == 1


@pytest.mark.parametrize("how", ["refused", "option", "stored"])
def test_clipping_of_each_micro_batch_loses_no_gradient(start_run, how):
    run = run_in_two_replicas(start_run, clips_too_early, how)
    assert ("clips its own gradient" in run.log(0)) == (how == "stored")


def test_one_replica_may_clip_each_micro_batch(start_run):
    run = start_run(1)
    assert run.join(run.start(clips_too_early, "alone", replica=0)) == [0], run.log(0)


def one_ahead(batches):
    held = []
    for batch in batches:
        held.append(batch)
        if len(held) == 2:
            yield held.pop(0)
    yield from held


def in_thread(batches):
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        iterator = iter(batches)
        while (batch := pool.submit(next, iterator, None).result()) is not None:
            yield batch


def reads_ahead(kind, has_lighthouse):
    start(has_lighthouse)
    model = wrapped(kind)
    optimizer = replicated(model)
    ranks = int(os.environ["WORLD_SIZE"])

    def train(prefetcher, micro_batches):
        for x in prefetcher(GlobalBatchLoader(INPUTS, 2, optimizer, 2 * ranks * micro_batches)):
            backward(model, x)
        backward(network(), INPUTS)  # another model may be trained anywhere
        return optimizer.step()

    for prefetcher, micro_batches in [(one_ahead, 1), (one_ahead, 2), (in_thread, 1)]:
        with pytest.raises(UsageError, match="without a prefetcher"):
            train(prefetcher, micro_batches)
        assert train(iter, micro_batches)
    as_from_an_earlier_release(optimizer)
    assert train(one_ahead, 2)
    dist.barrier()


@pytest.mark.parametrize(("kind", "has_lighthouse"), [("ddp", True), ("ddp", False), ("fsdp2", True)])
def test_reading_ahead_of_the_loader_is_refused(start_run, kind, has_lighthouse):
    run = start_run(1)
    assert run.join(run.start(reads_ahead, kind, has_lighthouse, replica=0, ranks=2)) == [0, 0], run.log(0)
    assert "warning: a backward pass" in run.log(0)


def steps_only_if(is_due):
    start(has_lighthouse=False)
    model = network()
    optimizer = replicated(model)
    loader = GlobalBatchLoader(INPUTS, 2, optimizer, 4)
    for count in range(30):
        for x in loader:
            backward(model, x)
        if is_due(count):
            optimizer.step()


def accumulates_over_loops():
    with pytest.raises(UsageError, match="only one in 3 loops"):
        steps_only_if(lambda count: (count + 1) % 3 == 0)


def skips_some_steps():
    steps_only_if(lambda count: count not in (0, 2, 4, 5, 9))


@pytest.mark.parametrize("program", [accumulates_over_loops, skips_some_steps])
def test_only_a_regular_skip_counts_as_accumulation_over_loops(start_run, program):
    run = start_run(1)
    assert run.join(run.start(program, replica=0)) == [0], run.log(0)
