// The calls of NVML that torch makes. libnvidia-ml.so.1 only depends on this library. They do not initialize CUDA.
#include "devices.h"

namespace {

constexpr int SUCCESS = 0;
constexpr int NOT_SUPPORTED = 3;

}  // namespace

extern "C" {

int nvmlInit() { return SUCCESS; }
int nvmlInit_v2() { return SUCCESS; }

int nvmlDeviceGetCount_v2(unsigned* count) {
    *count = rig::devices_on_node();
    return SUCCESS;
}

int nvmlSystemGetCudaDriverVersion_v2(int* version) {
    *version = rig::CUDA_VERSION_NUMBER;
    return SUCCESS;
}

int nvmlDeviceGetHandleByPciBusId_v2() { return NOT_SUPPORTED; }
int nvmlDeviceGetNvLinkRemoteDeviceType() { return NOT_SUPPORTED; }
int nvmlDeviceGetNvLinkRemotePciInfo_v2() { return NOT_SUPPORTED; }
int nvmlDeviceGetComputeRunningProcesses() { return NOT_SUPPORTED; }

}  // extern "C"
