"""The ranks within a replica, and the links between replicas, which may die while all processes live."""

from collections import defaultdict, deque

from tests.simulations.virtual.distributed import TIMEOUT, Group
from tests.simulations.virtual.kernel import notify


class Ranks(Group):
    """The ranks of one attempt of a replica."""

    def __init__(self, network, notices_exits):
        super().__init__(network, notices_exits)
        self._objects = defaultdict(deque)

    def gather(self, value=None):
        """Returns the value of each rank."""
        own = self.rank()
        for peer in self._peers():
            self._network.kernel.mark("sends in a collective")
            self._objects[own, peer].append(value)
            notify(self.wakers[own, peer])
        return [value if rank == own else self._take(rank, own) for rank in range(self.size())]

    def _take(self, sender, receiver):
        queue = self._objects[sender, receiver]
        self.wait(sender, (sender, receiver), lambda: queue, TIMEOUT)
        return queue.popleft()


class Links:
    """`dead` has a pair for each fault: its node, and whether that gets an error of its own."""

    def __init__(self, network, is_gloo):
        self.network = network
        self.is_gloo = is_gloo
        self.dead = []
        self.backends = defaultdict(dict)  # by the place of their group in a store, and by rank

    def connects(self, source, target):
        is_dead = source != target and any(host in (source, target) for host, _ in self.dead)
        return self.network.connects(source, target) and not is_dead

    def has_error(self, host):
        return (host, True) in self.dead
