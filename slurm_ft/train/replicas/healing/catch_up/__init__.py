"""Lets a restarted replica compile and fetch its state outside the quorum, while its peers keep training.

    directory.py   finds the peers and asks for their status
    provider.py    a training rank: reports its progress, and answers the queries of joining peers
    offers.py      a training rank: serves its state in place, and copies what changes in every training step
    joiner.py      a joining rank: fetches the state in the background, and decides when to request its first quorum
    interval.py    what both sides use of their Manager, and of DiLoCo or LocalSGD

The heal inside the quorum still decides what the replica holds. It compares the checksum of every prefetched chunk with
its donor's and fetches those that differ, so a prefetch that is outdated or incomplete only costs time.

A joining replica sends the Lighthouse no heartbeats until it has completed a training step, so no quorum waits for it.
In per-step training, the whole state is constant between two optimizer steps. With DiLoCo and LocalSGD it has three
parts:

- The inner optimizer's state and LocalSGD's weights change in every training step. They come from one donor's copy of
  one training step, and their transfer may span several intervals. The donor prepares pinned memory while it trains,
  which delays the joining replica by 1 s for each 2 GB, and holds the memory until the copy has been fetched.
- DiLoCo's shared weights, the outer optimizer and all other tensors change in sync steps. They come from several
  donors, between two sync steps. DiLoCo's local weights are not transferred, and start from the shared weights.
- Counters and data positions arrive in the sync step that heals the replica.

The replica requests its quorum during the peers' last training step of an interval. If the shared state has not arrived
by then, it waits for the next sync step.

A replica whose heal has failed in only some ranks is no donor and writes no checkpoint. It heals again, or restarts if
its next quorum has no donor. A rank whose in-place transfer has failed for good has a partial state, so it restarts
without committing.

The peers also pause for the whole transfer if the replica has missed a sync step without restarting, or if the ranks
cannot write to `peers/` in the run folder.
"""
