"""Trains on the files of `--dataset-path`, in constant memory and without an index or a cache.

splits.py finds them, blocks.py divides them among the ranks, records.py reads them, loader.py makes batches, and
config.py puts that loader into a config. The choice and the order of the data are a stored format, since positions
refer to them. earlier/ has those of earlier releases.
"""
