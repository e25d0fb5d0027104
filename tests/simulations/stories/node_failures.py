"""Reads the failures that a virtual run has attributed to its nodes."""

from slurm_ft.node_records import findings


def failures(cluster):
    (job,) = findings.read(cluster.paths)[0].jobs.values()
    return [(entry.node, entry.cause, entry.times) for record in job.records(8) for entry in record.failures]
