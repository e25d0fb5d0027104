// An event is a position in a stream.
#include <chrono>
#include <memory>

#include "graphs.h"
#include "streams.h"

using namespace rig;
using Clock = std::chrono::steady_clock;

struct CUevent_st {
    cudaStream_t stream = nullptr;  // null until it is recorded
    uint64_t position = 0;
    CaptureId capture = 0;
    // Null without timing. The kernel that sets it may outlive the event.
    std::shared_ptr<Clock::time_point> time;

    bool has_passed() const { return !stream || stream->finished >= position; }
};

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
    RETURN_IF_FAILS(require_context());
    *event = new CUevent_st;
    if (!(flags & cudaEventDisableTiming)) (*event)->time = std::make_shared<Clock::time_point>();
    return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, cudaEventDefault); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
    RETURN_IF_FAILS(require_health());
    delete event;
    return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t handle) {
    Recorded recorded("record", handle, reinterpret_cast<long>(event));
    RETURN_IF_FAILS(require_health());
    cudaStream_t stream = resolve(handle);
    enter_hardware_queue(stream);
    if (event->time) submit(stream, [time = event->time] { *time = Clock::now(); }, Start::AT_ONCE_IF_IDLE);
    Lock lock = lock_runtime();
    event->stream = stream;
    event->position = stream->submitted;
    event->capture = stream->capture ? stream->capture->id : 0;
    return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
    return cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
    RETURN_IF_FAILS(require_health());
    RETURN_IF_FAILS(forbid_during_capture());
    Lock lock = lock_runtime();
    if (event->capture) return fail(cudaErrorCapturedEvent);
    return event->has_passed() ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
    Recorded call("sync event", nullptr, reinterpret_cast<long>(event));
    RETURN_IF_FAILS(require_health());
    RETURN_IF_FAILS(forbid_during_capture());
    Lock lock = lock_runtime();
    CUevent_st recorded = *event;
    lock.unlock();
    if (recorded.capture) return fail(cudaErrorCapturedEvent);
    return recorded.stream ? wait_for(recorded.stream, recorded.position) : cudaSuccess;
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t start, cudaEvent_t end) {
    RETURN_IF_FAILS(require_health());
    Lock lock = lock_runtime();
    if (!start->time || !end->time) return fail(cudaErrorInvalidResourceHandle);
    if (!start->has_passed() || !end->has_passed()) return fail(cudaErrorNotReady);
    *milliseconds = std::chrono::duration<float, std::milli>(*end->time - *start->time).count();
    return cudaSuccess;
}

cudaError_t cudaStreamWaitEvent(cudaStream_t handle, cudaEvent_t event, unsigned) {
    Recorded recorded("wait", handle, reinterpret_cast<long>(event));
    RETURN_IF_FAILS(require_health());
    cudaStream_t stream = resolve(handle);
    Lock lock = lock_runtime();
    if (event->capture) return join_capture(stream, event->capture);
    if (!event->stream) return cudaSuccess;
    if (stream->capture) return invalidate(stream->capture, cudaErrorStreamCaptureIsolation);
    if (event->stream == stream || event->has_passed()) return cudaSuccess;
    Kernel wait = [other = event->stream, position = event->position] { wait_for(other, position); };
    lock.unlock();
    submit(stream, std::move(wait), Start::QUEUED);
    return cudaSuccess;
}
