"""Runs job steps on Kubernetes, with one pod per node of a job step.

A run's nodes (`pod0`, `pod1`, ...) are only names. The scheduler picks a machine for each new pod, so a node can move
when its machine fails. The head's Job plays the role of the Slurm allocation: it owns all pods, and deleting it
deletes them.

There is no client process like srun. After a failover the new controller finds the pods by name.
"""
