"""The keeper: a small process per host that holds memory which outlives ranks, attempts and steps (server.py). Here is
what is said between it and the processes of its run, and the client that says it.

Standard library alone: the keeper imports no torch, opens no GPU, and never maps what it holds.

A SOCK_SEQPACKET Unix socket: one packet is one JSON object, descriptors travel beside it (SCM_RIGHTS). A request
has `v`, `op` and what the operation needs; the answer has `ok`, and `why` in words when it is refused.

    make  bytes               memory that the keeper has made and filled with pages -> one descriptor
    put   name meta           hold these descriptors under a name; replaces what was there
    get   name claim wait     what is held: meta, descriptors; with `claim` the caller becomes its owner, and where a
                              neighbor holds something newer that is brought first (with `both` two snapshots of it)
    list                      names, sizes and owners
    drop  name                let go

The owner of a name is the process that put or claimed it last. While it lives nobody else can put, claim or drop
that name: a claim waits for its end, at most `wait` seconds. So memory never has two writers.
"""
