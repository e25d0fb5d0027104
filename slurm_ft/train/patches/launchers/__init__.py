"""Intercepts torchrun, accelerate and deepspeed after they have parsed their options and before they start processes.

Each patch describes what the launcher was about to start on this node as a `Launch`, and passes it to a callback.
"""
