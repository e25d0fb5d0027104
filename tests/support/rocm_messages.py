"""What Debian's ROCr 7.2.4 prints for the kernel driver's fault events, with HIP_SKIP_ABORT_ON_GPU_ERROR=0."""

RESET = "HW Exception by GPU node-1 (Agent handle: 0x244c2120) reason :"
ACCESS = "Memory access fault by GPU node-1 (Agent handle: 0x1eccf120) on address (nil)"
ECC_RESET = f"{RESET}ECC"
HANG_RESET = f"{RESET}GPU Hang"
SRAM_ECC = f"{ACCESS}(may not be exact address). Reason: SRAM ECC failure."
POISON = f"{ACCESS}(may not be exact address). Reason: DRAM ECC failure."
PAGE_FAULT = f"{ACCESS}. Reason: Page not present or supervisor privilege."

POINTER = """\
PtrInfo:
\tAddress: 0x7f2480c00000-0x7f2480c01000/0x7f2480c00000-0x7f2480c01000
\tSize: 0x1000
\tType: 1
\tOwner: 0x1eccf120
\tCanAccess: 1
\t\t0x1eccf120
\tIn block: 0x7f2480c00000, 0x200000
"""
MEMORY_MAP = f"Nearby memory map:\n0x7f2480c00000, 0x1000, VRAM\n\n{POINTER * 3}core file size: 0\n"


def faulting_program(line):
    """Returns source code that ends as HIP does after a fault: ROCr aborts in a thread that Python does not know."""
    output = f"{line}\n{MEMORY_MAP}".encode()
    return f"""
import ctypes, os, resource, signal, threading

def backward(depth):
    return backward(depth - 1) if depth else launch_kernel()

def launch_kernel():
    if os.environ.get("HIP_SKIP_ABORT_ON_GPU_ERROR") != "0":
        raise RuntimeError("HIP error: unspecified launch failure")
    os.write(2, {output!r})
    libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.abort, None)
    signal.pause()

libc = ctypes.CDLL(None)
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
for _ in range(8):
    threading.Thread(target=signal.pause, daemon=True).start()
backward(80)
"""
