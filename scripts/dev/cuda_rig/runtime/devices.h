// The GPUs of a process: their initialization, contexts and errors.
#pragma once
#include <mutex>
#include <source_location>

#include "rig.h"

#define RETURN_IF_FAILS(call) \
    if (cudaError_t error = (call)) return error

namespace rig {

constexpr int MAX_DEVICES = 16;
constexpr int CUDA_VERSION_NUMBER = CUDART_VERSION;
constexpr const char* DEVICE_NAME = "NVIDIA H100 80GB HBM3";
constexpr int FIRST_PCI_BUS = 0xC0;

using Lock = std::unique_lock<std::mutex>;
using Caller = std::source_location;

// Guards all streams, events, graphs and allocations.
Lock lock_runtime();

// Each call of the API begins with one of these three, which check more and more.
// Fails without a GPU, and in a process that was forked after the first call.
cudaError_t initialize(Caller caller = Caller::current());
// Also fails once the GPU has had a fatal error.
cudaError_t require_health(Caller caller = Caller::current());
// Also creates the context of this thread's GPU.
cudaError_t require_context(Caller caller = Caller::current());

// Returns `error`, and keeps it for cudaGetLastError.
cudaError_t fail(cudaError_t error);
// The error that all further calls of this process report, or cudaSuccess.
cudaError_t fatal_error();
void set_fatal_error(cudaError_t error);

bool is_usable();
bool has_context(int device);
int& current_device();
int physical_device(int device);
int devices_on_node();
size_t device_capacity();

}  // namespace rig
