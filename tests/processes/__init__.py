"""Tests that start real processes on this machine, without a cluster."""
