"""The parts of scripts/dev/nfs_check. The files in `guest/` run inside the guests."""
