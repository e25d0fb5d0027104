// Replaces the functions of libdrm that ROCr calls, mostly to map and share memory. They return 0 or a negative errno.
#include <cerrno>
#include <cstring>
#include <fstream>

#include <amdgpu.h>
#include <amdgpu_drm.h>
#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "files.h"
#include "memory.h"
#include "support.h"

// libdrm's header leaves this type opaque.
struct amdgpu_device {
    int fd;
};

namespace {

namespace memory = rig::memory;

uint64_t handle_of(amdgpu_bo_handle object) { return reinterpret_cast<uint64_t>(object); }

memory::Buffer buffer_of(amdgpu_bo_handle object) { return memory::find(handle_of(object)); }

// A file, because ROCr validates an IPC handle with the metadata that another process has set.
std::string metadata_path(amdgpu_bo_handle object) {
    struct stat status{};
    fstat(buffer_of(object).fd, &status);
    return rig::in_node_folder("/run/metadata-" + std::to_string(status.st_ino));
}

}  // namespace

extern "C" {

int drmOpenRender(int minor) { return open(("/dev/dri/renderD" + std::to_string(minor)).c_str(), O_RDWR | O_CLOEXEC); }

int drmClose(int fd) { return close(fd); }

int drmCommandWriteRead(int, unsigned long command, void* data, unsigned long) {
    if (command != DRM_AMDGPU_GEM_MMAP) rig::unsupported("the DRM command " + std::to_string(command));
    auto* request = static_cast<drm_amdgpu_gem_mmap*>(data);
    request->out.addr_ptr = memory::mmap_offset(request->in.handle);
    return 0;
}

int amdgpu_device_initialize(int fd, uint32_t* major_version, uint32_t* minor_version, amdgpu_device_handle* device) {
    *major_version = 3;
    *minor_version = 64;
    *device = new amdgpu_device{memory::duplicate(fd)};
    return 0;
}

int amdgpu_device_deinitialize(amdgpu_device_handle device) {
    close(device->fd);
    delete device;
    return 0;
}

int amdgpu_device_get_fd(amdgpu_device_handle device) { return device->fd; }

const char* amdgpu_get_marketing_name(amdgpu_device_handle) { return "AMD Instinct MI300X"; }

int amdgpu_query_gpu_info(amdgpu_device_handle, amdgpu_gpu_info* info) {
    *info = {};
    info->family_id = AMDGPU_FAMILY_AI;
    info->gpu_counter_freq = rig::GPU_TICKS_PER_SECOND / 1000;  // in kHz
    return 0;
}

int amdgpu_query_info(amdgpu_device_handle, unsigned, unsigned size, void* value) {
    std::memset(value, 0, size);
    return 0;
}

int amdgpu_bo_import(amdgpu_device_handle, amdgpu_bo_handle_type, uint32_t fd, amdgpu_bo_import_result* result) {
    if (!memory::origin_of(fd)) return -EINVAL;
    result->alloc_size = memory::size_of(fd);
    uint64_t handle = memory::add({memory::duplicate(fd), 0, result->alloc_size});
    result->buf_handle = reinterpret_cast<amdgpu_bo_handle>(handle);
    return 0;
}

int amdgpu_bo_export(amdgpu_bo_handle object, amdgpu_bo_handle_type type, uint32_t* exported) {
    bool wants_descriptor = type == amdgpu_bo_handle_type_dma_buf_fd;
    *exported = wants_descriptor ? memory::duplicate(buffer_of(object).fd) : handle_of(object);
    return 0;
}

int amdgpu_bo_free(amdgpu_bo_handle object) {
    memory::remove(handle_of(object));
    return 0;
}

int amdgpu_bo_cpu_map(amdgpu_bo_handle object, void** address) {
    memory::Buffer buffer = buffer_of(object);
    *address = memory::map(0, buffer.size, buffer.fd);
    return 0;
}

int amdgpu_bo_set_metadata(amdgpu_bo_handle object, amdgpu_bo_metadata* metadata) {
    std::ofstream file(metadata_path(object));
    file.write(reinterpret_cast<char*>(metadata), sizeof *metadata);
    return file ? 0 : -EIO;
}

int amdgpu_bo_query_info(amdgpu_bo_handle object, amdgpu_bo_info* info) {
    *info = {};
    info->alloc_size = buffer_of(object).size;
    std::ifstream(metadata_path(object)).read(reinterpret_cast<char*>(&info->metadata), sizeof info->metadata);
    return 0;
}

int amdgpu_bo_va_op(amdgpu_bo_handle object, uint64_t offset, uint64_t size, uint64_t address, uint64_t,
                    uint32_t operation) {
    memory::Buffer buffer = buffer_of(object);
    if (offset + size > buffer.size) return -EINVAL;
    if (operation == AMDGPU_VA_OP_MAP) {
        memory::map(address, size, buffer.fd, offset);
    } else {
        memory::unmap(address, size);
    }
    return 0;
}

}  // extern "C"
