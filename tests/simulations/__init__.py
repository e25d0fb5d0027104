"""Tests on a simulated cluster, and the simulations that they use."""
