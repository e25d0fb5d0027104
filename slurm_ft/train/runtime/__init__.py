"""A rank's place in the run, and its channel to the agent (progress.py). The subfolders build on these.

communication/    how ranks reach each other, and agree
stopping/         pauses, signals, NCCL errors and the end of the program
monitors/         what a rank observes and reports: its weights, its utilization and the program's checkpoints
guards/           checks that stop a program before it does harm
"""
