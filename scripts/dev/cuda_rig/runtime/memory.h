// Device addresses lie in a range that no one may touch. Their bytes are at the same offset in a second range.
#pragma once
#include "devices.h"

namespace rig {

constexpr size_t PAGE_BYTES = 2 << 20;

// Returns new device addresses without memory. They are never reused, so a kernel crashes on freed memory.
char* reserve_addresses(size_t size);

// Gives device addresses the contents of a file, or fresh memory if `descriptor` is -1.
cudaError_t map_memory(char* address, size_t size, int descriptor, size_t offset);
cudaError_t unmap_memory(char* address);

}  // namespace rig
