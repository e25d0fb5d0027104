#include "communicator.h"

#include <sys/socket.h>
#include <unistd.h>

#include <cstdio>
#include <thread>

namespace rig {

namespace {

constexpr std::chrono::milliseconds POLL_INTERVAL{5};

std::atomic<const char*> last_error = "";

// Selects a GPU in this thread, and allows any call during another thread's capture.
class DeviceScope {
  public:
    explicit DeviceScope(int device) {
        cudaGetDevice(&previous_);
        cudaSetDevice(device);
        cudaThreadExchangeStreamCaptureMode(&mode_);
    }

    ~DeviceScope() {
        cudaThreadExchangeStreamCaptureMode(&mode_);
        // Every thread starts on GPU 0. Selecting that would create a context, which NCCL's own way back does not.
        if (previous_ != 0) cudaSetDevice(previous_);
    }

  private:
    int previous_ = 0;
    cudaStreamCaptureMode mode_ = cudaStreamCaptureModeRelaxed;
};

}  // namespace

bool is_valid(ncclComm_t comm, std::source_location caller) {
    if (comm && comm->is_freed) violation(std::string("a freed communicator in ") + caller.function_name());
    return comm && !comm->is_freed;
}

ncclResult_t call(ncclComm_t comm, std::function<ncclResult_t()> job) {
    comm->running_calls += 1;
    if (comm->is_blocking) {
        ncclResult_t result = job();
        comm->running_calls -= 1;
        return result;
    }
    std::thread([comm, job] {
        cudaSetDevice(comm->device);
        if (ncclResult_t error = job()) comm->error = error;
        comm->running_calls -= 1;
    }).detach();
    return ncclInProgress;
}

void wait_for_abort(ncclComm_t comm) {
    while (!comm->is_aborted) std::this_thread::sleep_for(POLL_INTERVAL);
}

void release(ncclComm_t comm) {
    while (comm->running_calls) std::this_thread::sleep_for(POLL_INTERVAL);
    DeviceScope scope(comm->device);
    if (comm->last_kernel) cudaEventSynchronize(comm->last_kernel);
    for (const auto& peer : comm->sockets) {
        for (int socket : peer) shutdown(socket, SHUT_RDWR);
    }
    void* buffer;
    if (cudaMalloc(&buffer, 1) == cudaSuccess) cudaFree(buffer);
    for (const auto& peer : comm->sockets) {
        for (int socket : peer) close(socket);
    }
    comm->is_freed = true;
    trace(comm, "freed");
    std::this_thread::sleep_for(std::chrono::milliseconds(setting("RIG_RELEASE_MS")));
}

ncclResult_t explain(ncclResult_t error, const char* text) {
    last_error = text;
    return error;
}

void trace(ncclComm_t comm, const std::string& message, int level) {
    if (setting("RIG_TRACE") < level) return;
    char name[64];
    std::snprintf(name, sizeof name, "nccl %p, rank %d of %d: ", static_cast<void*>(comm), comm->rank, comm->size);
    log(name + message);
}

}  // namespace rig

using namespace rig;

ncclResult_t ncclGetVersion(int* version) {
    *version = NCCL_VERSION_CODE;
    return ncclSuccess;
}

const char* ncclGetLastError(ncclComm_t) { return last_error; }

// slurm-ft classifies failures by these texts, so they are NCCL's.
const char* ncclGetErrorString(ncclResult_t result) {
    switch (result) {
        case ncclSuccess:
            return "no error";
        case ncclUnhandledCudaError:
            return "unhandled cuda error (run with NCCL_DEBUG=INFO for details)";
        case ncclInvalidArgument:
            return "invalid argument (run with NCCL_DEBUG=WARN for details)";
        case ncclInvalidUsage:
            return "invalid usage (run with NCCL_DEBUG=WARN for details)";
        case ncclRemoteError:
            return "remote process exited or there was a network error";
        case ncclInProgress:
            return "NCCL operation in progress";
        default:
            return "unhandled system error (run with NCCL_DEBUG=INFO for details)";
    }
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* state) {
    if (!is_valid(comm)) return ncclInvalidArgument;
    bool is_busy = !comm->is_blocking && comm->running_calls;  // first, because a call sets its error before it ends
    *state = comm->error;
    if (*state == ncclSuccess && is_busy) *state = ncclInProgress;
    return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
    if (!is_valid(comm)) return ncclInvalidArgument;
    return call(comm, [comm] {
        bool has_failed = comm->last_kernel && cudaEventSynchronize(comm->last_kernel) != cudaSuccess;
        return has_failed ? ncclUnhandledCudaError : ncclSuccess;
    });
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
    if (!comm) return ncclSuccess;
    if (!is_valid(comm)) return ncclInvalidArgument;
    release(comm);
    return ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int* size) {
    *size = comm->size;
    return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
    *rank = comm->rank;
    return ncclSuccess;
}

ncclResult_t ncclCommCuDevice(const ncclComm_t comm, int* device) {
    *device = comm->device;
    return ncclSuccess;
}

ncclResult_t ncclCommRegister(const ncclComm_t, void* buffer, size_t, void** handle) {
    *handle = buffer;
    return ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t, void*) { return ncclSuccess; }
