"""`slurm-ft join`: gives the nodes of this job to a run whose head is in another job.

stay.py          waits for the run, serves it, and requeues the job
fit.py           refuses a job that would disturb the training
probe.py         tests its nodes and their network for that, with probe_task.py
service.py       reports to the controller, and carries out its orders
steps.py         the job steps that the controller has ordered
ending.py        notices that this job is about to end
guard.py         ends the job if the node of its script is lost
event_copy.py    prints the events that concern this job
replacement.py   takes the place of `slurm-ft run` in a job that `--replenish` has submitted

The jobs of a shared run (`--jobs`) all join it, and one of them also has its head:

shared.py        takes the place of `slurm-ft run` in such a job
seat.py          claims the lease, and runs the head
task_end.py      requeues the job, or ends all jobs with the run
heir.py          its guard, which lets the job leave in order if the node of its script is lost
"""
