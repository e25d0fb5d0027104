"""Skips tests that need a native library which this machine lacks."""

import ctypes.util

import pytest

needs_libfabric = pytest.mark.skipif(ctypes.util.find_library("fabric") is None, reason="libfabric is not installed")
