"""The parts of scripts/bench/step: programs that record a timeline on the CUDA rig, and its replay."""
