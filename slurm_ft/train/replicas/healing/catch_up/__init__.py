"""Lets a restarted replica compile and fetch its state outside the quorum, while its peers keep training.

    directory.py   finds the peers and asks for their status
    provider.py    a training rank: reports its status, and offers its state to joining peers
    prefetch.py    a joining rank: fetches the offered state in the background
    joiner.py      a joining rank: decides what to fetch, and when to request its first quorum
    interval.py    what both sides need to know about DiLoCo or LocalSGD

The heal inside the quorum still decides what the replica holds. It compares the checksum of every prefetched chunk with
its donor's and fetches those that differ, so a prefetch that is outdated or incomplete only costs time.
"""
