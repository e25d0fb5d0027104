// The calls of CUDA's driver that torch and slurm-ft's native library make. libcuda.so.1 only depends on this library.
#include <cuda.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cstdio>
#include <utility>
#include <vector>

#include "memory.h"

using namespace rig;

namespace {

// The handle of a context is the address of its GPU's element.
char context_handles[MAX_DEVICES];

CUcontext context_of(int device) { return reinterpret_cast<CUcontext>(&context_handles[device]); }

// The two APIs have the same numbers for their errors.
CUresult result_of(cudaError_t error) { return static_cast<CUresult>(error); }

char* pointer_to(CUdeviceptr address) { return reinterpret_cast<char*>(address); }

// torch looks up many functions that it never calls. Each missing one gets a stub of its own, which knows its name.
constexpr size_t STUBS = 128;
std::vector<std::string>& missing_names = *new std::vector<std::string>(STUBS);

template <size_t number>
CUresult stub() {
    gap(missing_names[number] + " is not implemented");
    return CUDA_ERROR_NOT_SUPPORTED;
}

template <size_t... numbers>
void* new_stub(const char* name, std::index_sequence<numbers...>) {
    static std::atomic<size_t> used = 0;
    size_t number = used++ % STUBS;
    missing_names[number] = name;
    return reinterpret_cast<void*>(std::array{stub<numbers>...}[number]);
}

}  // namespace

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* status) {
    static void* library = dlopen("libcudart.so.13", RTLD_NOW | RTLD_NOLOAD);
    *function = dlsym(library, (name + std::string("_v2")).c_str());
    if (!*function) *function = dlsym(library, name);
    if (!*function) *function = new_stub(name, std::make_index_sequence<STUBS>());
    if (status) *status = cudaDriverEntryPointSuccess;
    return cudaSuccess;
}

CUresult cuInit(unsigned) { return result_of(initialize()); }

CUresult cuDriverGetVersion(int* version) { return result_of(cudaDriverGetVersion(version)); }

CUresult cuGetErrorString(CUresult error, const char** text) {
    *text = cudaGetErrorString(static_cast<cudaError_t>(error));
    return CUDA_SUCCESS;
}

// torch adds the driver's log to its error messages. This driver has none.
CUresult cuLogsRegisterCallback(CUlogsCallback, void*, CUlogsCallbackHandle* handle) {
    if (handle) *handle = nullptr;
    return CUDA_SUCCESS;
}

CUresult cuLogsUnregisterCallback(CUlogsCallbackHandle) { return CUDA_SUCCESS; }

// Devices and contexts

CUresult cuDeviceGet(CUdevice* device, int index) {
    *device = index;
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetCount(int* count) { return result_of(cudaGetDeviceCount(count)); }

CUresult cuDeviceGetName(char* name, int size, CUdevice) {
    std::snprintf(name, size, "%s", DEVICE_NAME);
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetPCIBusId(char* address, int size, CUdevice device) {
    return result_of(cudaDeviceGetPCIBusId(address, size, device));
}

CUresult cuDeviceTotalMem(size_t* size, CUdevice) {
    *size = device_capacity();
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute attribute, CUdevice) {
    *value = attribute == CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED ||
             attribute == CU_DEVICE_ATTRIBUTE_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR_SUPPORTED;
    return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice device) {
    int previous = std::exchange(current_device(), device);
    cudaError_t error = require_context();
    current_device() = previous;
    *context = context_of(device);
    return result_of(error);
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* is_active) {
    if (!is_usable()) return CUDA_ERROR_NOT_INITIALIZED;
    *flags = 0;
    *is_active = has_context(device);
    return CUDA_SUCCESS;
}

CUresult cuCtxSetCurrent(CUcontext context) {
    current_device() = context ? reinterpret_cast<char*>(context) - context_handles : 0;
    return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
    *context = has_context(current_device()) ? context_of(current_device()) : nullptr;
    return CUDA_SUCCESS;
}

// Streams and copies

CUresult cuStreamCreate(CUstream* stream, unsigned) { return result_of(cudaStreamCreate(stream)); }

CUresult cuStreamDestroy(CUstream stream) { return result_of(cudaStreamDestroy(stream)); }

CUresult cuStreamQuery(CUstream stream) { return result_of(cudaStreamQuery(stream)); }

CUresult cuStreamSynchronize(CUstream stream) { return result_of(cudaStreamSynchronize(stream)); }

CUresult cuMemGetInfo(size_t* free, size_t* total) { return result_of(cudaMemGetInfo(free, total)); }

CUresult cuMemcpyHtoD(CUdeviceptr target, const void* source, size_t size) {
    return result_of(cudaMemcpy(pointer_to(target), source, size, cudaMemcpyHostToDevice));
}

CUresult cuMemcpyDtoH(void* target, CUdeviceptr source, size_t size) {
    return result_of(cudaMemcpy(target, pointer_to(source), size, cudaMemcpyDeviceToHost));
}

CUresult cuMemsetD32Async(CUdeviceptr target, unsigned value, size_t count, CUstream stream) {
    auto* first = reinterpret_cast<unsigned*>(kernel_address(pointer_to(target)));
    return result_of(launch(stream, [=] { std::fill_n(first, count, value); }));
}

// Virtual memory. A handle is a memfd, so its contents last while any process has it open.

using Handle = CUmemGenericAllocationHandle;

CUresult cuMemGetAllocationGranularity(size_t* size, const CUmemAllocationProp*, CUmemAllocationGranularity_flags) {
    *size = PAGE_BYTES;
    return CUDA_SUCCESS;
}

CUresult cuMemCreate(Handle* handle, size_t size, const CUmemAllocationProp*, unsigned long long) {
    int descriptor = memfd_create("cuda_rig", MFD_CLOEXEC);
    if (descriptor < 0 || ftruncate(descriptor, size) != 0) return CUDA_ERROR_OUT_OF_MEMORY;
    *handle = descriptor;
    return CUDA_SUCCESS;
}

CUresult cuMemRelease(Handle handle) {
    close(handle);
    return result_of(initialize());
}

CUresult cuMemExportToShareableHandle(void* descriptor, Handle handle, CUmemAllocationHandleType, unsigned long long) {
    *static_cast<int*>(descriptor) = fcntl(handle, F_DUPFD_CLOEXEC, 0);
    return CUDA_SUCCESS;
}

CUresult cuMemImportFromShareableHandle(Handle* handle, void* descriptor, CUmemAllocationHandleType) {
    *handle = fcntl(reinterpret_cast<intptr_t>(descriptor), F_DUPFD_CLOEXEC, 0);
    return CUDA_SUCCESS;
}

CUresult cuMemAddressReserve(CUdeviceptr* address, size_t size, size_t, CUdeviceptr, unsigned long long) {
    *address = reinterpret_cast<CUdeviceptr>(reserve_addresses(size));
    return CUDA_SUCCESS;
}

CUresult cuMemAddressFree(CUdeviceptr, size_t) { return result_of(initialize()); }

CUresult cuMemSetAccess(CUdeviceptr, size_t, const CUmemAccessDesc*, size_t) { return CUDA_SUCCESS; }

CUresult cuMemMap(CUdeviceptr address, size_t size, size_t offset, Handle handle, unsigned long long) {
    return result_of(map_memory(pointer_to(address), size, handle, offset));
}

CUresult cuMemUnmap(CUdeviceptr address, size_t) {
    cudaError_t error = initialize();
    return result_of(error ? error : unmap_memory(pointer_to(address)));
}

CUresult cuMemGetAddressRange(CUdeviceptr*, size_t*, CUdeviceptr) { return CUDA_ERROR_NOT_SUPPORTED; }
