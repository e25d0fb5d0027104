"""The programs and the analysis of scripts/experiments/rehearsal."""
