// A graph is the list of the kernels that its streams have captured. A replay runs them in that order.
#pragma once
#include <thread>
#include <vector>

#include "devices.h"

using CaptureId = unsigned long long;

struct CUgraph_st {
    CaptureId id;
    cudaStreamCaptureMode mode;
    std::thread::id thread;
    std::vector<cudaStream_t> streams;
    std::vector<rig::Kernel> kernels = {};
    bool is_valid = true;
};

namespace rig {

enum class Forbidden { BY_CAPTURE_MODE, IN_ALL_MODES };

// Fails, and invalidates the capture, if one is running that does not allow this thread an unsafe call.
// The documentation of cudaThreadExchangeStreamCaptureMode has the rules.
cudaError_t forbid_during_capture(Forbidden when = Forbidden::BY_CAPTURE_MODE, Caller caller = Caller::current());

// These two need the runtime's lock.
cudaError_t join_capture(cudaStream_t stream, CaptureId id);
cudaError_t invalidate(cudaGraph_t capture, cudaError_t error);

}  // namespace rig
