"""Finds the files and reads the tables of runs that release 0.6.0 or an earlier one has begun. Do not correct it.

A checkpoint has no list of files. Its position is a count of batches, and a count of pieces within a block, whose
owner follows from the names and sizes of all files. So it only holds with the same files and the same rows.

runs.py recognizes such a run before its data is checked. The loader's name in the checkpoint (replica.py) then decides.
"""
