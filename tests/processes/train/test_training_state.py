"""The state of a ReplicatedOptimizer through a heal and a failed step, in one process."""

import copy

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torchft")

from slurm_ft.train.replicas.optimizer.state import ReplicatedState  # noqa: E402

SCHEDULERS = pytest.mark.parametrize("is_declared", [True, False], ids=["in extra", "adopted"])


class Replica:
    def __init__(self, seed, is_declared):
        torch.manual_seed(seed)
        self.model = torch.nn.Linear(2, 2)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.1)
        self.schedule = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda step: 1 / (1 + step))
        self.state = ReplicatedState(self.model, [self.optimizer], {"schedule": self.schedule} if is_declared else {})

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.model(torch.ones(2)).square().sum().backward()
            self.optimizer.step()
            self.schedule.step()
            self.state.end_step(committed=True)


def assert_same_weights(first, second):
    torch.testing.assert_close(first.model.state_dict(), second.model.state_dict(), rtol=0, atol=0)


@SCHEDULERS
def test_healed_replica_trains_like_its_donor(is_declared):
    donor = Replica(1, is_declared)
    donor.train(3)
    donor.state.data = {"loader": 12}
    healed = Replica(2, is_declared)
    healed.state.load_from_peer(copy.deepcopy(donor.state.for_peer()))
    assert healed.state.data == {"loader": 12}
    donor.train(2)
    healed.train(2)
    assert_same_weights(healed, donor)


@SCHEDULERS
def test_failed_step_does_not_advance_the_schedule(is_declared):
    undisturbed = Replica(1, is_declared)
    undisturbed.train(4)
    replica = Replica(1, is_declared)
    replica.train(2)
    replica.state.end_step(committed=False)
    replica.schedule.step()  # as in a script that ignores the result of optimizer.step()
    replica.state.roll_back()
    replica.train(2)
    assert_same_weights(replica, undisturbed)
