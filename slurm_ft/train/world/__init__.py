"""Gives a restarted process the seeds and the files of its first attempt. Needs only the standard library.

start.py        the bootstrap's entry point
identity.py     decides which earlier training or process a new one is
processes.py    recognizes a process of a rank's command in later attempts
phase.py        tells a training's start-up from its steps
seeds.py        seeds the process, and decides whether a restart repeats the seed
pins.py         the copies and their list in the run folder
recording.py    pins the files that a process reads, and notes those that it writes
replaying.py    serves the copies to a restarted process
results.py      what a run that has succeeded was made from
locations.py    tells the user's own files from all others
volatile.py     hides the parts of a name that are new in every attempt
wandb_runs.py   lets a restart continue its W&B runs
"""
