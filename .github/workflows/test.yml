# The README's test command: lint and the quick tier. `.ci/run` runs the gate (tests/README.md).
name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  quick:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container:
      # Debian 12, as in the README, with a Python that torchft supports. The steps run as root, so scripts/test installs Slurm.
      image: python:3.11-bookworm
      # Tests kill processes whose orphans must be reaped, and Docker's /dev/shm has only 64 MB.
      options: --init --shm-size=4g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Let git list the files of a checkout that another user owns
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: scripts/test
        env:
          # Set this repository variable to PyTorch's CPU index. Otherwise pip fetches 3 GB for the CUDA build,
          # and tests on the emulated GPU are skipped.
          SLURM_FT_TORCH: ${{ vars.SLURM_FT_TORCH }}
