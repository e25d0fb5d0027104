#include "rccl_launch.h"

#include <map>
#include <mutex>

#include <dlfcn.h>
#include <hip/hip_runtime_api.h>

#include "rccl_ring.h"

// The stand-in does not link to HIP, because the bridge must find and load that itself.
#define HIP(function) reinterpret_cast<decltype(&function)>(hip_symbol(#function))

namespace rig::rccl {

namespace {

struct Launches {
    std::mutex mutex;
    std::map<uint32_t, Collective> by_ticket;
    uint32_t last_ticket = 0;
};

std::atomic<void*> marker{nullptr};
std::once_flag marker_allocation;

void* hip_symbol(const char* name) {
    static void* library = dlopen("libamdhip64.so.7", RTLD_NOW | RTLD_NOLOAD);
    return dlsym(library, name);
}

void allocate_marker() {
    void* address = nullptr;
    hipError_t result = HIP(hipExtMallocWithFlags)(&address, sizeof(uint32_t), hipDeviceMallocDefault);
    if (result != hipSuccess) unsupported("a first collective on a GPU that cannot allocate");
    marker = address;
}

Collective decode(const Arguments& arguments) {
    bool is_single = !arguments.work_is_elsewhere && arguments.next_batch == 0 && arguments.work_bits == 1;
    if (!is_single) unsupported("several collectives in one launch, or this build of RCCL (see rccl_layout.h)");
    const auto* work = at<Work>(reinterpret_cast<uint64_t>(&arguments) + arguments.work_offset);
    return {arguments.group, static_cast<int>(arguments.function), *work};
}

uint32_t deposit(const Collective& collective) {
    auto& launches = singleton<Launches>();
    std::lock_guard lock(launches.mutex);
    uint32_t ticket = ++launches.last_ticket;
    launches.by_ticket[ticket] = collective;
    return ticket;
}

Collective withdraw(uint32_t ticket) {
    auto& launches = singleton<Launches>();
    std::lock_guard lock(launches.mutex);
    return launches.by_ticket.extract(ticket).mapped();
}

hipError_t launch(void** arguments, hipStream_t stream, hipEvent_t finished) {
    std::call_once(marker_allocation, allocate_marker);
    uint32_t ticket = deposit(decode(*static_cast<const Arguments*>(arguments[0])));
    hipError_t result = HIP(hipMemsetD32Async)(marker, ticket, 1, stream);
    if (result != hipSuccess || finished == nullptr) return result;
    return HIP(hipEventRecord)(finished, stream);
}

}  // namespace

bool is_marker(const void* address) { return address == marker; }

void run_launch(uint32_t ticket, const Queue& queue) { run_on_rings(withdraw(ticket), queue); }

}  // namespace rig::rccl

extern "C" {

// HIP never sees RCCL's device code, which would take gigabytes to unpack.
void* __hipRegisterFatBinary(void* code) { return code; }
void __hipUnregisterFatBinary() {}
void __hipRegisterFunction() {}

hipError_t hipFuncSetAttribute(const void*, hipFuncAttribute, int) { return hipSuccess; }

hipError_t hipFuncGetAttributes(hipFuncAttributes* attributes, const void*) {
    *attributes = {};
    return hipSuccess;
}

hipError_t hipLaunchKernel(const void*, dim3, dim3, void** arguments, size_t, hipStream_t stream) {
    return rig::rccl::launch(arguments, stream, nullptr);
}

hipError_t hipExtLaunchKernel(const void*, dim3, dim3, void** arguments, size_t, hipStream_t stream, hipEvent_t,
                              hipEvent_t finished, int) {
    return rig::rccl::launch(arguments, stream, finished);
}

}  // extern "C"
