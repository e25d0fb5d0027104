"""The keeper: one small process per node that holds training state in memory across restarts of ranks and job steps.

It does not import torch, open a GPU or map the memory that it holds.
"""
