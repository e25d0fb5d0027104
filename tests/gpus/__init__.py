"""Tests on the stand-ins for a GPU: the emulator, the fake libraries, and the CUDA and ROCm rigs."""
