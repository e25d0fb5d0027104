#include "memory.h"

#include <filesystem>
#include <map>
#include <mutex>
#include <set>

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "files.h"
#include "support.h"

namespace rig::memory {

namespace {

constexpr uint64_t OFFSET_PER_HANDLE = 1 << 16;  // offsets must be aligned to pages

struct Buffers {
    std::mutex mutex;
    std::map<uint64_t, Buffer> by_handle;
    uint64_t last_handle = 0;
};

void* system_mmap(uint64_t address, size_t size, int protection, int flags, int fd, off_t offset) {
    return at(syscall(SYS_mmap, address, size, protection, flags, fd, offset));
}

}  // namespace

int create(Origin origin, uint64_t size) {
    // The name travels with the descriptor to other processes.
    std::string name = (origin.is_vram ? "vram " : "gtt ") + std::to_string(origin.gpu);
    int fd = memfd_create(name.c_str(), MFD_CLOEXEC);
    if (fd >= 0 && ftruncate(fd, size) != 0) {
        close(fd);
        return -1;
    }
    return fd;
}

std::optional<Origin> origin_of(int fd) {
    std::string path = path_of(fd);
    uint32_t gpu = 0;
    if (std::sscanf(path.c_str(), "/memfd:vram %u", &gpu) == 1) return Origin{gpu, true};
    if (std::sscanf(path.c_str(), "/memfd:gtt %u", &gpu) == 1) return Origin{gpu, false};
    return std::nullopt;
}

uint64_t size_of(int fd) {
    struct stat status;
    return fstat(fd, &status) == 0 ? status.st_size : 0;
}

int duplicate(int fd) { return fcntl(fd, F_DUPFD_CLOEXEC, STDERR_FILENO + 1); }

uint64_t add(Buffer buffer) {
    if (buffer.fd >= 0 && buffer.address != 0) map(buffer.address, buffer.size, buffer.fd);
    auto& buffers = singleton<Buffers>();
    std::lock_guard lock(buffers.mutex);
    uint64_t handle = ++buffers.last_handle;
    buffers.by_handle[handle] = buffer;
    return handle;
}

Buffer find(uint64_t handle) {
    auto& buffers = singleton<Buffers>();
    std::lock_guard lock(buffers.mutex);
    auto found = buffers.by_handle.find(handle);
    return found == buffers.by_handle.end() ? Buffer{} : found->second;
}

Buffer containing(uint64_t address) {
    auto& buffers = singleton<Buffers>();
    std::lock_guard lock(buffers.mutex);
    for (const auto& [handle, buffer] : buffers.by_handle) {
        if (buffer.address <= address && address < buffer.address + buffer.size) return buffer;
    }
    return {};
}

void remove(uint64_t handle) {
    auto& buffers = singleton<Buffers>();
    std::lock_guard lock(buffers.mutex);
    auto removed = buffers.by_handle.extract(handle);
    if (removed && removed.mapped().fd >= 0) close(removed.mapped().fd);
}

void* map(uint64_t address, uint64_t size, int fd, uint64_t offset) {
    int place = address == 0 ? 0 : MAP_FIXED;
    int sharing = fd < 0 ? MAP_PRIVATE | MAP_ANONYMOUS : MAP_SHARED;
    return system_mmap(address, size, PROT_READ | PROT_WRITE, place | sharing, fd, offset);
}

void unmap(uint64_t address, uint64_t size) {
    system_mmap(address, size, PROT_NONE, MAP_FIXED | MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
}

uint64_t mmap_offset(uint64_t handle) { return handle * OFFSET_PER_HANDLE; }

uint64_t used_vram(uint32_t gpu) {
    // An exported descriptor keeps its memory after the buffer's removal, so the table of buffers is not enough.
    std::set<ino_t> counted;
    uint64_t bytes = 0;
    for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
        int fd = std::stoi(entry.path().filename());
        auto origin = origin_of(fd);
        bool is_on_gpu = origin && origin->is_vram && origin->gpu == gpu;
        struct stat status;
        if (!is_on_gpu || fstat(fd, &status) != 0) continue;
        if (counted.insert(status.st_ino).second) bytes += status.st_size;
    }
    return bytes;
}

extern "C" void* mmap(void* wanted, size_t size, int protection, int flags, int fd, off_t offset) noexcept {
    auto address = reinterpret_cast<uint64_t>(wanted);
    // Doorbells and registers. Nothing reads them, because the queues are polled.
    if (path_contains(fd, "/dev/kfd")) return map(address, size, -1);
    if (path_contains(fd, "/dev/dri/")) return map(address, size, find(offset / OFFSET_PER_HANDLE).fd);
    return system_mmap(address, size, protection, flags, fd, offset);
}

extern "C" void* mmap64(void*, size_t, int, int, int, off_t) noexcept __attribute__((alias("mmap")));

}  // namespace rig::memory
