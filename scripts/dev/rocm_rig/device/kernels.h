// Does on the CPU what the copy and fill kernels of HIP and ROCr do. No GPU code is executed.
#pragma once

#include "queue.h"

namespace rig {

void run_kernel(uint64_t descriptor, const void* arguments, const Queue& queue);

}  // namespace rig
