#include "graphs.h"

#include <memory>

#include "streams.h"

struct CUgraphExec_st {
    std::shared_ptr<const std::vector<rig::Kernel>> kernels;  // a replay may outlive this object
};

namespace rig {

namespace {

std::vector<cudaGraph_t>& captures = *new std::vector<cudaGraph_t>;
CaptureId last_capture = 0;
thread_local cudaStreamCaptureMode thread_mode = cudaStreamCaptureModeGlobal;

bool forbids_unsafe_calls(cudaGraph_t capture) {
    if (thread_mode == cudaStreamCaptureModeRelaxed || capture->mode == cudaStreamCaptureModeRelaxed) return false;
    bool is_own = capture->thread == std::this_thread::get_id();
    bool is_global = thread_mode == cudaStreamCaptureModeGlobal && capture->mode == cudaStreamCaptureModeGlobal;
    return is_own || is_global;
}

cudaStreamCaptureStatus status_of(cudaGraph_t capture) {
    if (!capture) return cudaStreamCaptureStatusNone;
    return capture->is_valid ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusInvalidated;
}

}  // namespace

cudaError_t forbid_during_capture(Forbidden when, Caller caller) {
    Lock lock = lock_runtime();
    for (cudaGraph_t capture : captures) {
        if (when == Forbidden::BY_CAPTURE_MODE && !forbids_unsafe_calls(capture)) continue;
        violation(std::string("a call during a capture: ") + caller.function_name());
        return invalidate(capture, cudaErrorStreamCaptureUnsupported);
    }
    return cudaSuccess;
}

cudaError_t join_capture(cudaStream_t stream, CaptureId id) {
    for (cudaGraph_t capture : captures) {
        if (capture->id != id) continue;
        if (!stream->capture) capture->streams.push_back(stream);
        stream->capture = capture;
        return cudaSuccess;
    }
    return fail(cudaErrorInvalidValue);
}

cudaError_t invalidate(cudaGraph_t capture, cudaError_t error) {
    capture->is_valid = false;
    return fail(error);
}

}  // namespace rig

using namespace rig;

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
    std::swap(*mode, thread_mode);
    return cudaSuccess;
}

cudaError_t cudaStreamBeginCapture(cudaStream_t handle, cudaStreamCaptureMode mode) {
    RETURN_IF_FAILS(require_context());
    cudaStream_t stream = resolve(handle);
    Lock lock = lock_runtime();
    last_capture += 1;
    stream->capture = new CUgraph_st{last_capture, mode, std::this_thread::get_id(), {stream}};
    captures.push_back(stream->capture);
    return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t handle, cudaGraph_t* graph) {
    RETURN_IF_FAILS(initialize());
    cudaStream_t stream = resolve(handle);
    Lock lock = lock_runtime();
    cudaGraph_t capture = stream->capture;
    if (!capture) return fail(cudaErrorIllegalState);
    for (cudaStream_t member : capture->streams) member->capture = nullptr;
    std::erase(captures, capture);
    *graph = capture->is_valid ? capture : nullptr;
    return capture->is_valid ? cudaSuccess : fail(cudaErrorStreamCaptureInvalidated);
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, CaptureId* id,
                                     cudaGraph_t* graph, const cudaGraphNode_t** dependencies,
                                     const cudaGraphEdgeData**, size_t* dependency_count) {
    RETURN_IF_FAILS(initialize());
    cudaGraph_t capture = resolve(stream)->capture;
    *status = status_of(capture);
    if (id && capture) *id = capture->id;
    if (graph) *graph = capture;
    if (dependencies) *dependencies = nullptr;
    if (dependency_count) *dependency_count = 0;
    return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
    return cudaStreamGetCaptureInfo(stream, status);
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t*, size_t* count) {
    *count = graph->kernels.size();
    return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* executable, cudaGraph_t graph, unsigned long long) {
    *executable = new CUgraphExec_st{std::make_shared<std::vector<Kernel>>(graph->kernels)};
    return cudaSuccess;
}

cudaError_t cudaGraphInstantiate(cudaGraphExec_t* executable, cudaGraph_t graph, unsigned long long flags) {
    return cudaGraphInstantiateWithFlags(executable, graph, flags);
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
    Kernel replay = [kernels = executable->kernels] {
        for (const Kernel& kernel : *kernels) kernel();
    };
    return launch(stream, std::move(replay), Start::QUEUED);
}

cudaError_t cudaGraphDestroy(cudaGraph_t graph) {
    RETURN_IF_FAILS(initialize());
    delete graph;
    return cudaSuccess;
}

cudaError_t cudaGraphExecDestroy(cudaGraphExec_t executable) {
    RETURN_IF_FAILS(initialize());
    delete executable;
    return cudaSuccess;
}

// What a graph retains is never released.
cudaError_t cudaUserObjectCreate(cudaUserObject_t* object, void*, cudaHostFn_t, unsigned, unsigned) {
    *object = nullptr;
    return cudaSuccess;
}

cudaError_t cudaGraphRetainUserObject(cudaGraph_t, cudaUserObject_t, unsigned, unsigned) { return cudaSuccess; }
