"""Loads the library built from device.cpp."""

import ctypes
import os
from ctypes import c_double, c_long, c_void_p

lib = ctypes.CDLL(os.environ["EMULATED_GPU_LIBRARY"])
lib.capturing.restype = lib.end_capture.restype = c_void_p
lib.allocated_bytes.restype = lib.peak_bytes.restype = c_long
lib.resize.argtypes = lib.pin.argtypes = c_void_p, c_long
lib.replay.argtypes = lib.unpin.argtypes = (c_void_p,)
lib.spin.argtypes = (c_double,)


def leak(value):
    """Keeps an object alive even at interpreter exit."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
    return value


def launch(function):
    """Calls `function` now, and in each replay of the graph that is being captured."""
    if lib.capturing():
        lib.capture_call(leak(ctypes.CFUNCTYPE(None)(function)))
    function()
