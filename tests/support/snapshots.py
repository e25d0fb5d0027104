"""Asks the keepers of a running job for their snapshots."""

from slurm_ft.keeper.remote import RemoteKeepers


def survey(paths):
    keepers = RemoteKeepers(paths)
    return keepers.survey(keepers.registry.hosts())


def newest_snapshot(paths, copies=1):
    """Returns the manifest of the newest snapshot whose pieces are each on `copies` nodes, or None."""
    holdings = survey(paths)

    def is_complete(manifest):
        holders = holdings.holders.get(manifest.training, {})
        return all(len(set(holders.get(piece, ()))) >= copies for piece in manifest.pieces())

    manifests = (manifest for named in holdings.manifests.values() for manifest in named.values())
    return max(filter(is_complete, manifests), key=lambda each: (each.training, each.step), default=None)


def read_piece(paths, manifest, rank):
    piece = manifest.of_rank(rank)
    host = survey(paths).holders[manifest.training][piece][0]
    return RemoteKeepers(paths).read(host, manifest.training, piece)
