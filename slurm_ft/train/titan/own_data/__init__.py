"""Trains on the files of `--dataset-path`, in constant memory and without an index or a cache.

files.py finds them, blocks.py divides them among the ranks, records.py reads them, loader.py makes batches, and
config.py puts that loader into a config. The order of the data is a stored format, since positions refer to it.
"""
