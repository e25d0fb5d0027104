"""A model of NFS with default options, in FUSE. Tests use `model.Nfs`, or `cluster.NfsCluster` to have Slurm on it.

It has these behaviours of Linux's client and server, which slurm_ft/util/coherence.py allows for:

- A missing name stays missing on a node until that opens or changes the directory, or its cache expires.
- For as long, the name of a replaced file leads to the old one, if that still exists under another name.
- A node sees a file's cached size and times until it opens the file, or its cache expires.
- Written data stays on its node until close, fsync, stat or the periodic write-back, and is lost with that node.
- A file for which a dead node has a delegation cannot be changed until that node's lease has expired.
  A node declines the delegation by opening the file with O_DIRECT.
- The server can pause, and has its own clock.

It lacks cached names of directories and deleted files, ESTALE, cached data, permissions, and locks between nodes.
Appends from several nodes do not overwrite each other, as they can on NFS.
"""
