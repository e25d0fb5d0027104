"""Lets a restart skip the imports of a process that no zygote has started, such as one behind a wrapper.

In the first attempt, each such process observes its imports (tracer.py) and stores them (traces.py). The agents start a
zygote with those imports. In a restart, the process asks that zygote to run its program (stand_in.py).
"""
