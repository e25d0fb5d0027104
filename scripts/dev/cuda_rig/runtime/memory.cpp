#include "memory.h"

#include <sys/mman.h>

#include <cstring>
#include <map>
#include <memory>
#include <optional>
#include <thread>

#include "graphs.h"
#include "streams.h"

namespace rig {

namespace {

constexpr size_t ADDRESS_SPACE = size_t{1} << 43;
constexpr int UNBACKED = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
// A larger copy from pageable memory waits for its stream.
constexpr size_t STAGING_BYTES = 64 << 10;

struct Range {
    size_t size;
    int device;
};
using Ranges = std::map<const char*, Range>;

Ranges& device_ranges = *new Ranges;
Ranges& pinned_ranges = *new Ranges;
size_t reserved_bytes = 0;
size_t mapped_bytes = 0;

// Neither a forked process nor a core dump gets the GPU's memory.
void keep_private(void* address, size_t size) {
    madvise(address, size, MADV_DONTFORK);
    madvise(address, size, MADV_DONTDUMP);
}

char* first_address() {
    static char* const first = [] {
        void* address = mmap(nullptr, 2 * ADDRESS_SPACE + PAGE_BYTES, PROT_NONE, UNBACKED, -1, 0);
        keep_private(address, 2 * ADDRESS_SPACE + PAGE_BYTES);
        return static_cast<char*>(address) + PAGE_BYTES - reinterpret_cast<uintptr_t>(address) % PAGE_BYTES;
    }();
    return first;
}

bool is_on_device(const void* pointer) {
    return pointer >= first_address() && pointer < first_address() + ADDRESS_SPACE;
}

std::optional<Range> find(const Ranges& ranges, const void* pointer) {
    auto address = static_cast<const char*>(pointer);
    Lock lock = lock_runtime();
    auto next = ranges.upper_bound(address);
    if (next == ranges.begin()) return std::nullopt;
    auto [start, range] = *std::prev(next);
    return address < start + range.size ? std::optional(range) : std::nullopt;
}

bool is_pageable(const void* pointer) { return !is_on_device(pointer) && !find(pinned_ranges, pointer); }

size_t whole_pages(size_t size) { return (size + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES; }

// The caller may reuse its buffer at once.
cudaError_t copy_from_pageable(void* target, const void* source, size_t size, cudaStream_t stream) {
    auto staged = std::make_shared<std::string>(static_cast<const char*>(source), size);
    RETURN_IF_FAILS(launch(stream, [=] { std::memcpy(kernel_address(target), staged->data(), size); }));
    return size > STAGING_BYTES ? wait_for_stream(stream) : cudaSuccess;
}

// A slow copy reads its source at its end, and so loses every race.
cudaError_t copy_to_host(void* target, const void* source, size_t size, cudaStream_t stream) {
    long bytes_per_second = setting("RIG_COPY_RATE");
    Kernel copy = [=] {
        if (bytes_per_second) std::this_thread::sleep_for(std::chrono::duration<double>(1.0 * size / bytes_per_second));
        std::memcpy(target, kernel_address(source), size);
    };
    RETURN_IF_FAILS(launch(stream, std::move(copy), bytes_per_second ? Start::QUEUED : Start::AT_ONCE_IF_IDLE));
    return is_pageable(target) ? wait_for_stream(stream) : cudaSuccess;
}

}  // namespace

char* kernel_address(const void* pointer) {
    char* address = static_cast<char*>(const_cast<void*>(pointer));
    return is_on_device(pointer) ? address + ADDRESS_SPACE : address;
}

char* reserve_addresses(size_t size) {
    Lock lock = lock_runtime();
    char* address = first_address() + reserved_bytes;
    reserved_bytes += whole_pages(size) + PAGE_BYTES;  // a kernel that overruns it hits the empty page
    return address;
}

cudaError_t map_memory(char* address, size_t size, int descriptor, size_t offset) {
    Lock lock = lock_runtime();
    if (mapped_bytes + size > device_capacity()) return fail(cudaErrorMemoryAllocation);
    int flags = MAP_FIXED | (descriptor < 0 ? UNBACKED : MAP_SHARED);
    void* bytes = mmap(kernel_address(address), size, PROT_READ | PROT_WRITE, flags, descriptor, offset);
    if (bytes == MAP_FAILED) return fail(cudaErrorMemoryAllocation);
    keep_private(bytes, size);
    device_ranges[address] = {size, current_device()};
    mapped_bytes += size;
    return cudaSuccess;
}

cudaError_t unmap_memory(char* address) {
    Lock lock = lock_runtime();
    auto entry = device_ranges.extract(address);
    if (!entry) return fail(cudaErrorInvalidValue);
    size_t size = entry.mapped().size;
    keep_private(mmap(kernel_address(address), size, PROT_NONE, MAP_FIXED | UNBACKED, -1, 0), size);
    mapped_bytes -= size;
    return cudaSuccess;
}

}  // namespace rig

using namespace rig;

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
    RETURN_IF_FAILS(require_context());
    Lock lock = lock_runtime();
    *total = device_capacity();
    *free = *total - mapped_bytes;
    return cudaSuccess;
}

cudaError_t cudaMalloc(void** pointer, size_t size) {
    RETURN_IF_FAILS(require_context());
    RETURN_IF_FAILS(forbid_during_capture());
    if (size > device_capacity()) return fail(cudaErrorMemoryAllocation);
    *pointer = size ? reserve_addresses(size) : nullptr;
    return size ? map_memory(static_cast<char*>(*pointer), whole_pages(size), -1, 0) : cudaSuccess;
}

cudaError_t cudaFree(void* pointer) {
    RETURN_IF_FAILS(require_context());
    if (!pointer) return cudaSuccess;
    RETURN_IF_FAILS(forbid_during_capture());
    RETURN_IF_FAILS(wait_for_device());
    return unmap_memory(static_cast<char*>(pointer));
}

cudaError_t cudaHostRegister(void* pointer, size_t size, unsigned) {
    RETURN_IF_FAILS(require_context());
    RETURN_IF_FAILS(forbid_during_capture());
    if (setting("RIG_PINNING_WAITS")) RETURN_IF_FAILS(wait_for_device());
    auto address = static_cast<const char*>(pointer);
    bool overlaps = find(pinned_ranges, address) || find(pinned_ranges, address + size - 1);
    if (overlaps) return fail(cudaErrorHostMemoryAlreadyRegistered);
    Lock lock = lock_runtime();
    pinned_ranges[address] = {size, current_device()};
    return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* pointer) {
    RETURN_IF_FAILS(require_context());
    RETURN_IF_FAILS(forbid_during_capture());
    RETURN_IF_FAILS(wait_for_device());
    Lock lock = lock_runtime();
    return pinned_ranges.erase(static_cast<char*>(pointer)) ? cudaSuccess : fail(cudaErrorHostMemoryNotRegistered);
}

cudaError_t cudaHostAlloc(void** pointer, size_t size, unsigned) {
    RETURN_IF_FAILS(require_context());
    *pointer = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (*pointer == MAP_FAILED) return fail(cudaErrorMemoryAllocation);
    return cudaHostRegister(*pointer, size, 0);
}

cudaError_t cudaMallocHost(void** pointer, size_t size) { return cudaHostAlloc(pointer, size, 0); }

cudaError_t cudaFreeHost(void* pointer) {
    RETURN_IF_FAILS(require_context());
    std::optional<Range> range = find(pinned_ranges, pointer);
    RETURN_IF_FAILS(cudaHostUnregister(pointer));
    munmap(pointer, range->size);
    return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
    RETURN_IF_FAILS(initialize());
    *attributes = {};
    bool is_device = is_on_device(pointer);
    std::optional<Range> range = find(is_device ? device_ranges : pinned_ranges, pointer);
    if (!range) return cudaSuccess;
    attributes->type = is_device ? cudaMemoryTypeDevice : cudaMemoryTypeHost;
    attributes->device = range->device;
    attributes->devicePointer = const_cast<void*>(pointer);
    attributes->hostPointer = is_device ? nullptr : attributes->devicePointer;
    return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t size, cudaMemcpyKind, cudaStream_t stream) {
    bool is_transfer = is_on_device(target) != is_on_device(source);
    Recorded recorded(is_transfer ? "transfer" : "kernel", stream, is_transfer ? size : 2 * size);
    RETURN_IF_FAILS(require_context());
    if (!is_on_device(target)) return copy_to_host(target, source, size, stream);
    if (is_pageable(source)) return copy_from_pageable(target, source, size, stream);
    return launch(stream, [=] { std::memmove(kernel_address(target), kernel_address(source), size); });
}

cudaError_t cudaMemcpyPeerAsync(void* target, int, const void* source, int, size_t size, cudaStream_t stream) {
    return cudaMemcpyAsync(target, source, size, cudaMemcpyDeviceToDevice, stream);
}

cudaError_t cudaMemcpy(void* target, const void* source, size_t size, cudaMemcpyKind kind) {
    RETURN_IF_FAILS(cudaMemcpyAsync(target, source, size, kind, nullptr));
    return wait_for_stream(nullptr);
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t size, cudaStream_t stream) {
    Recorded recorded("kernel", stream, size);
    return launch(stream, [=] { std::memset(kernel_address(target), value, size); });
}
