"""The processes of scripts/bench/scale: a real controller and simulated agents."""
