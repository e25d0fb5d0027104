"""A model of torch's gloo and NCCL backends, below torchft's process groups.

A member sends its part to one peer after the other, so a fault can leave an all-reduce finished in only some members.
When a peer leaves, gloo raises an error. NCCL hangs until it is aborted, and then ends without a sum or an error.
With `runs_on`, the collectives that an aborted member has launched also end in its peers, without a sum.

Futures are written in Python, because a virtual thread must not block inside a callback from C++.
"""

import contextlib
import math

import torch
from greenlet import getcurrent
from torch.distributed import DistBackendError, DistNetworkError

from tests.simulations.virtual.kernel import notify, this_process, wait_until

PORT_ERROR = "ncclSystemError: NET/IB: Got async event: port error"
RETRANSMIT_SECONDS = 0.5


class Backend:
    """One member's end of a process group."""

    runs_on = False  # as between GPUs that write to each other's memory

    def __init__(self, links, store, rank, size):
        self.links = links
        self.process = this_process()
        self.is_aborted = False
        self.completed = 0
        self.wakers = []
        self._store = store
        self._rank = rank
        self._size = size
        self._count = 0
        self._sent = {}  # by the number of the collective, and by receiver
        self._ends = links.backends[store.place]
        self._ends[rank] = self
        self.process.on_exit.append(self._wake_all)
        self.process.backends.append(self)

    def connect(self, timeout):
        """The members find each other in the store, and then use their links. Only gloo gives up by itself."""
        self._store.set(str(self._rank), "")
        self._store.wait([str(peer) for peer in self._peers()])
        self.allreduce([torch.zeros(1)]).wait(timeout if self.links.is_gloo else None)

    def abort(self):
        self.is_aborted = True
        self._wake_all()

    def has_skipped(self, number):
        return self.is_aborted and self.completed < number <= self._count

    def allreduce(self, tensors, options=None):
        (tensor,) = tensors
        self._count += 1
        part = self._sent[self._count, self._rank] = tensor.clone()
        for peer in self._peers():
            self.process.kernel.mark("sends to a replica")
            if not self.is_aborted and not self.links.has_error(self.process.host):
                self._sent[self._count, peer] = part
                notify(self._ends[peer].wakers)
        tensor.add_(part)  # a partial sum, which stays if the collective fails
        return Work(self, self._count, tensor)

    def receive(self, number):
        """Returns all parts of a collective, or None while one is missing."""
        if self._peers() and self.links.has_error(self.process.host):
            raise DistBackendError(PORT_ERROR)
        parts = [self._part_from(self._ends[rank], number) for rank in range(self._size)]
        return None if any(part is None for part in parts) else parts

    def _part_from(self, sender, number):
        if not self.links.connects(self.process.host, sender.process.host):
            return None
        part = sender._sent.get((number, self._rank))
        has_left = sender.is_aborted or not sender.process.alive
        if part is None and has_left and self.links.is_gloo:
            raise DistNetworkError("Connection closed by peer")
        return part

    def _peers(self):
        return [rank for rank in range(self._size) if rank != self._rank]

    def _wake_all(self):
        for end in self._ends.values():
            notify(end.wakers)


class Completed:
    """A future that has its value."""

    def __init__(self, value):
        self._value = value

    def value(self):
        return self._value

    def wait(self):
        return self._value

    def then(self, callback):
        return Completed(callback(self))


class Work:
    """An all-reduce, and also its future."""

    def __init__(self, backend, number, tensor):
        self._backend = backend
        self._number = number
        self._tensor = tensor
        self._is_done = False
        self._error = None

    def get_future(self):
        return self

    def then(self, callback):
        self.wait()
        return Completed(callback(self))

    def done(self):
        try:
            self._is_done = self._is_done or self._try_to_finish()
        except (DistBackendError, DistNetworkError) as error:
            self._is_done = True
            self._error = error
        return self._is_done

    def _try_to_finish(self):
        backend = self._backend
        if backend.is_aborted and backend.links.is_gloo:
            raise DistNetworkError("Connection closed by peer")
        if backend.is_aborted:
            return True
        if backend.runs_on and any(end.has_skipped(self._number) for end in backend._ends.values()):
            return True
        parts = backend.receive(self._number)
        if parts is None:
            return False
        if len({(part.dtype, part.shape) for part in parts}) > 1:
            backend.process.kernel.fail(AssertionError(f"the members run different collectives: {parts}"))
            return False
        self._tensor.copy_(sum(parts[1:], parts[0]))
        backend.completed = max(backend.completed, self._number)
        return True

    def wait(self, timeout=None):
        """On a GPU's default stream it blocks, as the host would at its next look at the result."""
        if stream := getattr(getcurrent(), "stream", None):
            stream.last_work = self
            return True
        kernel = self._backend.process.kernel
        seconds = timeout.total_seconds() if timeout else math.inf
        deadline = kernel.now + seconds
        while not wait_until(self.done, self._backend.wakers, min(RETRANSMIT_SECONDS, seconds)):
            if kernel.now >= deadline:
                raise RuntimeError("Operation timed out!")
        if self._error:
            raise self._error
        return True


class Stream:
    """A GPU's side stream, and also an event in it."""

    def __init__(self, last_work=None, priority=0):
        self.last_work = last_work

    def query(self):
        return self.last_work is None or self.last_work.done()

    def record_event(self):
        return Stream(self.last_work)


@contextlib.contextmanager
def on_stream(stream):
    getcurrent().stream = stream
    try:
        yield
    finally:
        getcurrent().stream = None
