// GPU memory. Each buffer is a memfd, which also serves as its dma-buf: it lives as long as any process holds it.
#pragma once

#include <cstdint>
#include <optional>

namespace rig::memory {

struct Buffer {
    int fd = -1;           // -1 for doorbells and registered host memory
    uint64_t address = 0;  // 0 if it is mapped later, as for hipMemCreate
    uint64_t size = 0;
};

struct Origin {
    uint32_t gpu;
    bool is_vram;
};

// Returns the descriptor of new memory, or -1.
int create(Origin origin, uint64_t size);
// Returns nothing for a descriptor that does not stem from `create` in some process.
std::optional<Origin> origin_of(int fd);
uint64_t size_of(int fd);
int duplicate(int fd);

// Takes over the buffer's descriptor, maps it if it has an address, and returns its handle.
uint64_t add(Buffer buffer);
// These two return an empty buffer if there is none.
Buffer find(uint64_t handle);
Buffer containing(uint64_t address);
void remove(uint64_t handle);

// Maps at `address`, or anywhere if that is 0. Without a descriptor, the memory is anonymous.
void* map(uint64_t address, uint64_t size, int fd, uint64_t offset = 0);
// Leaves the addresses reserved.
void unmap(uint64_t address, uint64_t size);
// The offset at which `mmap` finds the buffer in a render node.
uint64_t mmap_offset(uint64_t handle);

// Counts only what this process holds.
uint64_t used_vram(uint32_t gpu);

}  // namespace rig::memory
