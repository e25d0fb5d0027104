// The calls that nvcc generates for `<<<...>>>`. Only the kernel of torch.cuda._sleep runs. operators/ replaces ATen's.
#include <cstring>
#include <thread>
#include <vector>

#include "devices.h"

using namespace rig;

namespace {

constexpr int CYCLES_PER_NANOSECOND = 2;

struct Function {
    const void* address;
    const char* name;
};

// torch registers tens of thousands when it is loaded, and launches almost none here.
std::vector<Function>& functions = *new std::vector<Function>;
thread_local cudaStream_t configured_stream;

std::string name_of(const void* address) {
    for (const Function& function : functions) {
        if (function.address == address) return function.name;
    }
    return "without a name";
}

}  // namespace

extern "C" {

void** __cudaRegisterFatBinary(void*) {
    static void* handle;
    return &handle;
}

void __cudaRegisterFatBinaryEnd() {}
void __cudaUnregisterFatBinary() {}
void __cudaRegisterVar() {}
void __cudaRegisterManagedVar() {}
char __cudaInitModule() { return 1; }

void __cudaRegisterFunction(void**, const char* address, char*, const char* name) {
    functions.push_back({address, name});
}

unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, cudaStream_t stream) {
    configured_stream = stream;
    return 0;
}

cudaError_t __cudaPopCallConfiguration(dim3*, dim3*, size_t*, cudaStream_t* stream) {
    *stream = configured_stream;
    return cudaSuccess;
}

cudaError_t __cudaGetKernel(const void** kernel, const void* address) {
    *kernel = address;
    return cudaSuccess;
}

cudaError_t cudaLaunchKernel(const void* address, dim3, dim3, void** arguments, size_t, cudaStream_t stream) {
    RETURN_IF_FAILS(require_context());
    std::string name = name_of(address);
    if (name.find("spin_kernel") == name.npos) {
        gap("the kernel " + name.substr(0, 200) + " did not run");
        return cudaSuccess;
    }
    std::chrono::nanoseconds duration(*static_cast<int64_t*>(arguments[0]) / CYCLES_PER_NANOSECOND);
    return launch(stream, [=] { std::this_thread::sleep_for(duration); }, Start::QUEUED);
}

cudaError_t __cudaLaunchKernel(const void* kernel, dim3 grid, dim3 block, void** arguments, size_t shared_bytes,
                               cudaStream_t stream) {
    return cudaLaunchKernel(kernel, grid, block, arguments, shared_bytes, stream);
}

}  // extern "C"
