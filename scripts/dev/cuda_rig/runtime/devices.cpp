#include "devices.h"

#include <pthread.h>

#include <atomic>
#include <csignal>
#include <cstring>
#include <sstream>
#include <utility>
#include <vector>

namespace rig {

namespace {

// The threads of the streams outlive main(), so nothing that they use has a destructor.
std::mutex& mutex = *new std::mutex;
std::vector<int>& visible_devices = *new std::vector<int>;
std::once_flag first_call;
std::atomic<bool> is_initialized = false;
std::atomic<bool> is_forked = false;
std::atomic<bool> contexts[MAX_DEVICES];
std::atomic<cudaError_t> fatal = cudaSuccess;
thread_local int current = 0;
thread_local cudaError_t last_error = cudaSuccess;

// As in CUDA, the list ends before its first invalid entry.
void find_visible_devices() {
    const char* mask = std::getenv("CUDA_VISIBLE_DEVICES");
    if (!mask) {
        for (int device = 0; device < devices_on_node(); ++device) visible_devices.push_back(device);
        return;
    }
    std::stringstream entries(mask);
    for (std::string entry; std::getline(entries, entry, ',');) {
        bool is_valid = std::isdigit(entry[0]) && std::stoi(entry) < devices_on_node();
        if (!is_valid) return;
        visible_devices.push_back(std::stoi(entry));
    }
}

void start_runtime() {
    find_visible_devices();
    pthread_atfork(nullptr, nullptr, [] { is_forked = true; });
    std::signal(SIGRTMIN + 7, [](int) { fatal = cudaErrorECCUncorrectable; });
    is_initialized = true;
}

bool exists(int device) { return device >= 0 && device < std::ssize(visible_devices); }

// A context takes hundreds of megabytes on a GPU that belongs to another rank.
void open_context() {
    if (contexts[current].exchange(true)) return;
    for (int other = 0; other < MAX_DEVICES; ++other) {
        if (other == current || !contexts[other]) continue;
        violation("a context on GPU " + std::to_string(current) + ", besides that on GPU " + std::to_string(other));
    }
}

}  // namespace

Lock lock_runtime() { return Lock(mutex); }

cudaError_t initialize(Caller caller) {
    if (is_forked) {
        violation(std::string("a forked process has called ") + caller.function_name());
        return fail(cudaErrorInitializationError);
    }
    std::call_once(first_call, start_runtime);
    return visible_devices.empty() ? fail(cudaErrorNoDevice) : cudaSuccess;
}

cudaError_t require_health(Caller caller) {
    RETURN_IF_FAILS(initialize(caller));
    return fatal ? fail(fatal) : cudaSuccess;
}

cudaError_t require_context(Caller caller) {
    RETURN_IF_FAILS(require_health(caller));
    open_context();
    return cudaSuccess;
}

cudaError_t fail(cudaError_t error) {
    last_error = error;
    return error;
}

cudaError_t fatal_error() { return fatal; }

void set_fatal_error(cudaError_t error) { fatal = error; }

bool is_usable() { return is_initialized && !is_forked; }

bool has_context(int device) { return contexts[device]; }

int& current_device() { return current; }

int physical_device(int device) { return visible_devices.at(device); }

int physical_device() { return physical_device(current); }

int devices_on_node() { return std::min<long>(setting("RIG_GPUS", 8), MAX_DEVICES); }

size_t device_capacity() { return setting("RIG_MEMORY", 80L << 30); }

}  // namespace rig

using namespace rig;

cudaError_t cudaGetLastError() { return fatal ? fatal.load() : std::exchange(last_error, cudaSuccess); }

cudaError_t cudaPeekAtLastError() { return fatal ? fatal.load() : last_error; }

// slurm-ft classifies failures by these texts, so they are CUDA's.
const char* cudaGetErrorString(cudaError_t error) {
    switch (error) {
        case cudaSuccess:
            return "no error";
        case cudaErrorMemoryAllocation:
            return "out of memory";
        case cudaErrorInitializationError:
            return "initialization error";
        case cudaErrorNoDevice:
            return "no CUDA-capable device is detected";
        case cudaErrorInvalidDevice:
            return "invalid device ordinal";
        case cudaErrorInvalidValue:
            return "invalid argument";
        case cudaErrorAssert:
            return "device-side assert triggered";
        case cudaErrorECCUncorrectable:
            return "uncorrectable ECC error encountered";
        case cudaErrorNotSupported:
            return "operation not supported";
        case cudaErrorStreamCaptureUnsupported:
            return "operation not permitted when stream is capturing";
        case cudaErrorStreamCaptureInvalidated:
            return "operation failed due to a previous error during capture";
        case cudaErrorStreamCaptureIsolation:
            return "dependency created on uncaptured work in another stream";
        case cudaErrorCapturedEvent:
            return "operation not permitted on an event last recorded in a capturing stream";
        case cudaErrorHostMemoryAlreadyRegistered:
            return "part or all of the requested memory range is already mapped";
        default:
            return "an error for which the rig has no text";
    }
}

const char* cudaGetErrorName(cudaError_t error) { return cudaGetErrorString(error); }

cudaError_t cudaDriverGetVersion(int* version) {
    *version = CUDA_VERSION_NUMBER;
    return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int* version) { return cudaDriverGetVersion(version); }

cudaError_t cudaGetDeviceCount(int* count) {
    *count = 0;
    RETURN_IF_FAILS(initialize());
    *count = visible_devices.size();
    return cudaSuccess;
}

cudaError_t cudaGetDevice(int* device) {
    RETURN_IF_FAILS(initialize());
    *device = current;
    return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
    RETURN_IF_FAILS(initialize());
    if (!exists(device)) return fail(cudaErrorInvalidDevice);
    current = device;
    open_context();
    return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
    RETURN_IF_FAILS(initialize());
    if (!exists(device)) return fail(cudaErrorInvalidDevice);
    *properties = {};
    std::strcpy(properties->name, DEVICE_NAME);
    properties->major = 9;
    properties->multiProcessorCount = 132;
    properties->warpSize = 32;
    properties->maxThreadsPerBlock = 1024;
    properties->maxThreadsPerMultiProcessor = 2048;
    properties->totalGlobalMem = device_capacity();
    properties->unifiedAddressing = 1;
    properties->pciBusID = FIRST_PCI_BUS + physical_device(device);
    properties->uuid.bytes[0] = properties->pciBusID;
    return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) {
    *value = 0;
    return initialize();
}

cudaError_t cudaDeviceGetPCIBusId(char* address, int size, int device) {
    RETURN_IF_FAILS(initialize());
    if (!exists(device)) return fail(cudaErrorInvalidDevice);
    std::snprintf(address, size, "0000:%02X:00.0", FIRST_PCI_BUS + physical_device(device));
    return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) {
    *can_access = 0;
    return initialize();
}
