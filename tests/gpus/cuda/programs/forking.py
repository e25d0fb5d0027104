"""Importing this module makes a rank fork all the time, as if it started DataLoader workers at the worst moments.

The rank keeps all its garbage, and each child collects it. The rig logs a violation if a child calls the runtime.
"""

import gc
import os
import threading
import time

import torch

INTERVAL = 0.05


def fork_forever():
    while True:
        time.sleep(INTERVAL)
        if not torch.cuda.is_initialized():
            continue
        pid = os.fork()
        if pid == 0:
            gc.collect()
            os._exit(0)
        with open("children", "a") as file:
            print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), file=file)


gc.disable()
threading.Thread(target=fork_forever, daemon=True).start()
