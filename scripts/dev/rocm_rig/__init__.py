"""The parts of scripts/dev/rocm_check. See README.md."""
