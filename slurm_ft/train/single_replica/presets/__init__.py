"""Applies a preset (core/preset.py) to a program that keeps its own training loop and checkpoints.

slurm-ft restores none of such a program's state. It observes which checkpoints the program completes, and starts it
with the arguments that load the newest. Only verification.py needs more than the standard library.

start.py         prepares a process, and returns its arguments
arguments.py     edits the arguments
resume.py        chooses the checkpoint, and repairs what a kill has left
watcher.py       follows the steps and checkpoints in rank 0
resume_check.py  stops a program that has started over, and reports how it has resumed
verification.py  compares the state with that at the save
ending.py        decides whether exit code 0 means that the training is finished
activity.py      tells an evaluation from a hang
files.py         decides when a checkpoint is complete, and keeps its files
journal.py       records all of that in the run folder

Rather than start over, the run ends with exit code 93 if trainings or replicas cannot be told apart, if the program has
written checkpoints and none is usable, or if slurm-ft cannot attach to add the resume arguments. The last gives only a
warning if the program uses neither a GPU nor a process group.
"""
