"""A CheckpointTransport for torchft that is authenticated, parallel, checksummed and resumable.

torchft's HTTP transport serves the weights to anyone who reaches the port, unpickles what the donor sends, copies the
state three times, and starts over when a connection breaks. This transport sends and receives tensors in place, in
chunks. After a broken connection it fetches only the missing chunks, even from another donor or in a later call, as
long as the state has the same layout.
"""

from slurm_ft.train.replicas.healing.transport.peer import PeerTransport
from slurm_ft.train.replicas.healing.transport.receiver import Fetch
from slurm_ft.train.replicas.healing.transport.wire import PeerGone, PeerRefused, TransportError, transport_key

__all__ = ["Fetch", "PeerGone", "PeerRefused", "PeerTransport", "TransportError", "transport_key"]
