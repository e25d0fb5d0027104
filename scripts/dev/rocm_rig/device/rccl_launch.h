// Intercepts the launches of RCCL's device kernel, by replacing HIP's functions for a library's own kernels.
//
// A launch becomes a fill of a marker with a ticket number, in the same stream. So the real HIP orders it, and it
// blocks the same hardware queue as the real kernel would.
#pragma once

#include "queue.h"

namespace rig::rccl {

bool is_marker(const void* address);

// Returns when the collective has finished or was aborted.
void run_launch(uint32_t ticket, const Queue& queue);

}  // namespace rig::rccl
