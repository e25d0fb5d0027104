"""The collectives within a replica, and those between replicas, whose links may die while all processes live."""

from collections import defaultdict, deque

from torch.distributed import DistBackendError, DistNetworkError

from tests.virtual.distributed import TIMEOUT, Group
from tests.virtual.kernel import notify, this_process, wait_until

PORT_ERROR = "ncclSystemError: NET/IB: Got async event: port error"
POLL_INTERVAL = 0.5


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
        self.ends = defaultdict(dict)  # by the key of a collective, and by member

    def connects(self, source, target):
        return self.network.connects(source, target) and not any(host in (source, target) for host, _ in self.dead)


class Collective:
    """One member's end of the messages under `key`. Each is sent on its own, so a fault can let only some arrive."""

    def __init__(self, links, key, name):
        self._links = links
        self._ends = links.ends[key]
        self._name = name
        self._process = this_process()
        self._sent = {}
        self._wakers = []
        self._is_aborted = False
        self._ends[name] = self
        self._process.on_exit.append(self._wake_all)

    @property
    def _has_own_error(self):
        return (self._process.host, True) in self._links.dead

    def _wake_all(self):
        for end in self._ends.values():
            notify(end._wakers)

    def abort(self):
        self._is_aborted = True
        self._wake_all()

    def all_gather(self, value, members, is_overdue):
        peers = [name for name in members if name != self._name]
        for peer in peers:
            self.send(peer, "sum", value)
        return [value, *(self.receive(peer, "sum", is_overdue) for peer in peers)]

    def send(self, peer, tag, value, uses_link=True):
        self._process.kernel.mark("sends to a replica")
        if not self._is_aborted and not (uses_link and self._has_own_error):
            self._sent[peer, tag] = value
        if peer in self._ends:
            notify(self._ends[peer]._wakers)

    def receive(self, peer, tag, is_overdue, uses_link=True):
        """`is_overdue` takes the seconds of the wait. Without `uses_link`, the data takes the agents' network."""
        kernel = self._process.kernel
        host = self._process.host
        connects = self._links.connects if uses_link else self._links.network.connects

        def has_arrived():
            if self._is_aborted:
                raise DistBackendError("the process group was aborted")
            if uses_link and self._has_own_error:
                raise DistBackendError(PORT_ERROR)
            end = self._ends.get(peer)
            if end is None or not connects(host, end._process.host):
                return False
            is_closed = end._is_aborted or not end._process.alive
            was_sent = (self._name, tag) in end._sent
            if is_closed and not was_sent and self._links.is_gloo:
                raise DistNetworkError("Connection closed by peer")
            return was_sent

        began = kernel.now
        while not wait_until(has_arrived, self._wakers, POLL_INTERVAL):
            if is_overdue(kernel.now - began):
                raise TimeoutError("timed out: a collective between replicas made no progress")
        return self._ends[peer]._sent[self._name, tag]
