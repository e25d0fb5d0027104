// Answers the requests that ROCr sends to /dev/kfd. Each handler returns 0 or an errno.
#include <cerrno>
#include <cstdarg>
#include <map>
#include <memory>
#include <mutex>

#include <linux/kfd_ioctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "events.h"
#include "files.h"
#include "memory.h"
#include "queue.h"

namespace rig {

namespace {

// AMD's own build of the driver has more requests, such as those of legacy IPC. This is a mainline kernel.
constexpr unsigned FIRST_VENDOR_REQUEST = 0x80;

constexpr uint64_t LDS_BASE = 1ull << 48;
constexpr uint64_t SCRATCH_BASE = 2ull << 48;
constexpr uint64_t APERTURE_BYTES = 1ull << 32;
constexpr uint64_t FIRST_USER_ADDRESS = 1ull << 16;
constexpr uint64_t LAST_USER_ADDRESS = (1ull << 47) - 1;

struct Queues {
    std::mutex mutex;
    std::map<uint32_t, std::unique_ptr<Queue>> by_id;
    uint32_t last_id = 0;
};

int get_version(kfd_ioctl_get_version_args& request) {
    request.major_version = 1;
    request.minor_version = 17;
    return 0;
}

int get_clocks(kfd_ioctl_get_clock_counters_args& request) {
    request.gpu_clock_counter = gpu_ticks();
    request.cpu_clock_counter = nanoseconds();
    request.system_clock_counter = nanoseconds();
    request.system_clock_freq = NANOSECONDS_PER_SECOND;
    return 0;
}

int set_xnack_mode(kfd_ioctl_set_xnack_mode_args& request) {
    request.xnack_enabled = 0;
    return 0;
}

int get_apertures(kfd_ioctl_get_process_apertures_new_args& request) {
    request.num_of_nodes--;  // the caller has counted the CPU
    for (uint32_t index = 0; index < request.num_of_nodes; index++) {
        auto& gpu = at<kfd_process_device_apertures>(request.kfd_process_device_apertures_ptr)[index];
        gpu.gpu_id = FIRST_GPU_ID + index;
        gpu.lds_base = LDS_BASE;
        gpu.lds_limit = LDS_BASE + APERTURE_BYTES - 1;
        gpu.scratch_base = SCRATCH_BASE;
        gpu.scratch_limit = SCRATCH_BASE + APERTURE_BYTES - 1;
        gpu.gpuvm_base = FIRST_USER_ADDRESS;
        gpu.gpuvm_limit = LAST_USER_ADDRESS;
    }
    return 0;
}

int get_available_memory(kfd_ioctl_get_available_memory_args& request) {
    request.available = VRAM_BYTES - memory::used_vram(request.gpu_id);
    return 0;
}

int allocate(kfd_ioctl_alloc_memory_of_gpu_args& request) {
    if (request.size > VRAM_BYTES) return ENOMEM;
    bool is_vram = (request.flags & KFD_IOC_ALLOC_MEM_FLAGS_VRAM) != 0;
    bool is_gtt = (request.flags & KFD_IOC_ALLOC_MEM_FLAGS_GTT) != 0;
    int fd = -1;
    if (is_vram || is_gtt) {
        fd = memory::create({request.gpu_id, is_vram}, request.size);
        if (fd < 0) return ENOMEM;
    }
    request.handle = memory::add({fd, request.va_addr, request.size});
    request.mmap_offset = memory::mmap_offset(request.handle);
    return 0;
}

int free_memory(kfd_ioctl_free_memory_of_gpu_args& request) {
    memory::remove(request.handle);
    return 0;
}

// Every GPU can always reach all memory of the process.
template <class Request>
int change_access(Request& request) {
    request.n_success = request.n_devices;
    return 0;
}

int export_dmabuf(kfd_ioctl_export_dmabuf_args& request) {
    int fd = memory::duplicate(memory::find(request.handle).fd);
    if (fd < 0) return EINVAL;
    request.dmabuf_fd = fd;
    return 0;
}

int describe_dmabuf(kfd_ioctl_get_dmabuf_info_args& request) {
    auto origin = memory::origin_of(request.dmabuf_fd);
    if (!origin) return EINVAL;
    request.gpu_id = origin->gpu;
    request.flags = origin->is_vram ? KFD_IOC_ALLOC_MEM_FLAGS_VRAM : KFD_IOC_ALLOC_MEM_FLAGS_GTT;
    request.size = memory::size_of(request.dmabuf_fd);
    request.metadata_size = 0;
    return 0;
}

int import_dmabuf(kfd_ioctl_import_dmabuf_args& request) {
    if (!memory::origin_of(request.dmabuf_fd)) return EINVAL;
    int fd = memory::duplicate(request.dmabuf_fd);
    request.handle = memory::add({fd, request.va_addr, memory::size_of(fd)});
    return 0;
}

int create_queue(kfd_ioctl_create_queue_args& request) {
    bool computes = request.queue_type == KFD_IOC_QUEUE_TYPE_COMPUTE_AQL;
    auto& queues = singleton<Queues>();
    std::lock_guard lock(queues.mutex);
    request.queue_id = ++queues.last_id;
    request.doorbell_offset = 0;
    queues.by_id[request.queue_id] = std::make_unique<Queue>(request, computes ? run_compute_packet : run_copy_packet);
    return 0;
}

int destroy_queue(kfd_ioctl_destroy_queue_args& request) {
    auto& queues = singleton<Queues>();
    std::lock_guard lock(queues.mutex);
    queues.by_id.erase(request.queue_id);
    return 0;
}

template <class Request>
int call(int (*handler)(Request&), void* request) {
    return handler(*static_cast<Request*>(request));
}

// Compares only the numbers, because a whole code includes a size that depends on the version of the header.
int answer(unsigned number, void* request) {
    switch (number) {
        case _IOC_NR(AMDKFD_IOC_GET_VERSION):
            return call(get_version, request);
        case _IOC_NR(AMDKFD_IOC_GET_CLOCK_COUNTERS):
            return call(get_clocks, request);
        case _IOC_NR(AMDKFD_IOC_SET_XNACK_MODE):
            return call(set_xnack_mode, request);
        case _IOC_NR(AMDKFD_IOC_GET_PROCESS_APERTURES_NEW):
            return call(get_apertures, request);
        case _IOC_NR(AMDKFD_IOC_AVAILABLE_MEMORY):
            return call(get_available_memory, request);
        case _IOC_NR(AMDKFD_IOC_ALLOC_MEMORY_OF_GPU):
            return call(allocate, request);
        case _IOC_NR(AMDKFD_IOC_FREE_MEMORY_OF_GPU):
            return call(free_memory, request);
        case _IOC_NR(AMDKFD_IOC_MAP_MEMORY_TO_GPU):
            return call(change_access<kfd_ioctl_map_memory_to_gpu_args>, request);
        case _IOC_NR(AMDKFD_IOC_UNMAP_MEMORY_FROM_GPU):
            return call(change_access<kfd_ioctl_unmap_memory_from_gpu_args>, request);
        case _IOC_NR(AMDKFD_IOC_EXPORT_DMABUF):
            return call(export_dmabuf, request);
        case _IOC_NR(AMDKFD_IOC_GET_DMABUF_INFO):
            return call(describe_dmabuf, request);
        case _IOC_NR(AMDKFD_IOC_IMPORT_DMABUF):
            return call(import_dmabuf, request);
        case _IOC_NR(AMDKFD_IOC_CREATE_EVENT):
            return call(events::create, request);
        case _IOC_NR(AMDKFD_IOC_DESTROY_EVENT):
            return call(events::destroy, request);
        case _IOC_NR(AMDKFD_IOC_SET_EVENT):
            return call(events::set, request);
        case _IOC_NR(AMDKFD_IOC_WAIT_EVENTS):
            return call(events::wait, request);
        case _IOC_NR(AMDKFD_IOC_CREATE_QUEUE):
            return call(create_queue, request);
        case _IOC_NR(AMDKFD_IOC_DESTROY_QUEUE):
            return call(destroy_queue, request);
        default:  // settings of the hardware, such as its trap handler
            return number < FIRST_VENDOR_REQUEST ? 0 : EINVAL;
    }
}

}  // namespace

extern "C" int ioctl(int fd, unsigned long code, ...) noexcept {
    va_list rest;
    va_start(rest, code);
    void* request = va_arg(rest, void*);
    va_end(rest);
    bool is_for_driver = _IOC_TYPE(code) == AMDKFD_IOCTL_BASE && path_contains(fd, "/dev/kfd");
    if (!is_for_driver) return syscall(SYS_ioctl, fd, code, request);
    int error = answer(_IOC_NR(code), request);
    if (error == 0) return 0;
    errno = error;
    return -1;
}

}  // namespace rig
