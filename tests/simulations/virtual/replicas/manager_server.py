"""A model of the server in each replica's rank 0, which collects its ranks' requests and votes, and of its client.

Like the Lighthouse, they are the part of torchft that is written in Rust.
"""

from types import SimpleNamespace

from slurm_ft.train.replicas.fencing import step_of
from tests.simulations.virtual.kernel import notify, pause, this_process, wait_until
from tests.simulations.virtual.replicas.lighthouse import Connection, runs

RETRANSMIT_SECONDS = 0.5


class ManagerServer:
    """`quorums` and `decisions` are its answers so far."""

    def __init__(self, training, *, replica_id, store_addr, world_size, **options):
        self.name = replica_id
        self.store_address = store_addr
        self.process = this_process()
        self.is_open = True
        self.transports = {}  # their addresses, by rank
        self.quorums = []
        self.decisions = []
        self.wakers = []
        self._ranks = world_size
        self._asking = set()
        self._votes = {}
        self._connection = Connection(self, training.cluster.network, training.lighthouses)
        training.servers[self.address()] = self

    def address(self):
        return f"http://{self.process.host}:{self.process.pid}"

    def shutdown(self):
        self.is_open = False
        notify(self.wakers)

    def request(self, rank, version, commit_failures):
        """The values of the last rank to ask count for the replica."""
        self._asking.add(rank)
        if len(self._asking) == self._ranks:
            self._asking = set()
            self._connection.ask(version, commit_failures)

    def on_quorum(self, quorum):
        self.quorums.append(quorum)
        notify(self.wakers)

    def vote(self, rank, vote):
        self._votes[rank] = vote
        if len(self._votes) == self._ranks:
            self.decisions.append(all(self._votes.values()))
            self._votes = {}
            notify(self.wakers)


class ManagerClient:
    """Shows each answer to the rank's witness, before any code of slurm-ft can see or change it."""

    training = None

    def __init__(self, address, connect_timeout):
        self._server = self.training.servers[address]
        self._process = this_process()
        self._send(connect_timeout)

    def _quorum(self, *, group_rank, step, checkpoint_metadata, shrink_only, timeout, init_sync, commit_failures):
        server = self._server
        self._send(timeout)
        number = len(server.quorums)
        server.transports[group_rank] = checkpoint_metadata
        server.request(group_rank, step, commit_failures)
        self._wait(lambda: server.quorums[number:], timeout)
        quorum = server.quorums[number]
        result = result_for(quorum, server.name, group_rank, init_sync)
        self._process.witness.on_quorum(quorum, result.heal)
        self._process.kernel.mark(f"has the quorum of step {step_of(result.max_step) + 1}")
        return result

    def _checkpoint_metadata(self, rank, timeout):
        pause("is being healed")
        self._send(timeout)
        return self._server.transports[rank]

    def should_commit(self, rank, step, vote, timeout):
        server = self._server
        pause(f"votes on step {step + 1}")
        self._send(timeout)
        number = len(server.decisions)
        server.vote(rank, vote)
        self._wait(lambda: server.decisions[number:], timeout)
        self._process.witness.on_vote(step, server.decisions[number])
        return server.decisions[number]

    def _send(self, timeout):
        self._wait(lambda: self._server.is_open and runs(self._server.process), timeout)

    def _wait(self, has_arrived, timeout):
        server = self._server
        kernel = self._process.kernel
        deadline = kernel.now + timeout.total_seconds()

        def has_ended():
            is_gone = not server.is_open or not server.process.alive
            has_route = self.training.cluster.network.connects(self._process.host, server.process.host)
            return has_route and (has_arrived() or is_gone)

        while not wait_until(has_ended, server.wakers, RETRANSMIT_SECONDS):
            if kernel.now > deadline:
                raise TimeoutError('status: Cancelled, message: "Timeout expired"')
        if not has_arrived():
            raise RuntimeError('status: Unavailable, message: "tcp connect error: Connection refused (os error 111)"')


def result_for(quorum, name, rank, init_sync):
    """Returns a rank's QuorumResult. Each rank of a replica gets another donor and another store."""
    servers = [request.sender.server for request in quorum.requests.values()]
    versions = [request.version for request in quorum.requests.values()]
    own = list(quorum.requests).index(name)
    newest = [member for member, version in enumerate(versions) if version == max(versions)]
    primary = newest[rank % len(newest)]
    sources = [primary] if init_sync and max(versions) == 0 else newest
    behind = [member for member in range(len(servers)) if member not in sources]
    donors = {member: sources[(index + rank) % len(sources)] for index, member in enumerate(behind)}
    return SimpleNamespace(
        quorum_id=quorum.id,
        replica_ids=list(quorum.requests),
        replica_rank=own,
        replica_world_size=len(servers),
        store_address=servers[primary].store_address,
        max_step=max(versions),
        max_replica_rank=newest.index(own) if own in newest else None,
        max_world_size=len(newest),
        heal=own in donors,
        recover_src_replica_rank=donors.get(own),
        recover_src_manager_address=servers[donors[own]].address() if own in donors else "",
        recover_dst_replica_ranks=[member for member, donor in donors.items() if donor == own],
    )
