"""Gives a restarted process the seeds and the files of its first attempt. Needs only the standard library.

processes.py recognizes a process of a rank's command in later attempts, and seeds.py seeds it.
"""
