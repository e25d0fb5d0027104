#include "streams.h"

#include <algorithm>
#include <csignal>
#include <thread>
#include <utility>
#include <vector>

#include "graphs.h"

namespace rig {

namespace {

// A launch blocks while a stream has this many pending kernels.
constexpr size_t QUEUE_DEPTH = 1024;
// A signal handler sets a fatal error, and cannot notify anyone.
constexpr std::chrono::milliseconds ERROR_POLL_INTERVAL{500};

// The first MAX_DEVICES are the default streams.
std::deque<CUstream_st>& streams = *[] {
    auto* defaults = new std::deque<CUstream_st>(MAX_DEVICES);
    for (int device = 0; device < MAX_DEVICES; ++device) (*defaults)[device].device = device;
    return defaults;
}();

// One of HIP's in-order queues, which several streams share. Its last work ends at this position of this stream.
struct HardwareQueue {
    cudaStream_t stream = nullptr;
    uint64_t position = 0;
};

// Returns null if each stream has its own.
HardwareQueue* hardware_queue_of(cudaStream_t stream) {
    static const long count = setting("RIG_QUEUES");
    static auto& queues = *new std::vector<HardwareQueue>(MAX_DEVICES * count);
    return count ? &queues[stream->device * count + stream->turn % count] : nullptr;
}

bool is_behind_another_stream(cudaStream_t stream) {
    HardwareQueue* queue = hardware_queue_of(stream);
    return queue && queue->stream && queue->stream != stream && queue->stream->finished < queue->position;
}

thread_local long host_waits = 0;

std::chrono::microseconds kernel_lag() {
    static const std::chrono::microseconds lag{setting("RIG_KERNEL_US")};
    return lag;
}

bool is_idle(cudaStream_t stream) { return stream->submitted == stream->finished; }

void execute(cudaStream_t stream, Kernel kernel, Lock& lock) {
    stream->is_running = true;
    lock.unlock();
    try {
        if (!fatal_error()) kernel();
    } catch (const std::exception& error) {
        log("a kernel has failed: " + std::string(error.what()).substr(0, 600));
        set_fatal_error(cudaErrorAssert);
    }
    kernel = nullptr;  // its destructor may call the runtime
    lock.lock();
    stream->is_running = false;
    stream->finished += 1;
    stream->changed.notify_all();
}

void run_queue(cudaStream_t stream) {
    sigset_t signals;
    sigfillset(&signals);
    pthread_sigmask(SIG_BLOCK, &signals, nullptr);
    Recorded hides_the_calls_of_kernels("", stream);  // it never ends
    Lock lock = lock_runtime();
    while (true) {
        stream->changed.wait(lock, [&] { return !stream->is_running && !stream->queue.empty(); });
        Kernel kernel = std::move(stream->queue.front());
        stream->queue.pop_front();
        execute(stream, std::move(kernel), lock);
    }
}

}  // namespace

cudaStream_t resolve(cudaStream_t handle) {
    bool is_default = handle == nullptr || handle == cudaStreamLegacy || handle == cudaStreamPerThread;
    if (!is_default) return handle;
    Lock lock = lock_runtime();
    return &streams[current_device()];
}

void submit(cudaStream_t stream, Kernel kernel, Start start) {
    Lock lock = lock_runtime();
    if (stream->capture) return stream->capture->kernels.push_back(std::move(kernel));
    stream->changed.wait(lock, [&] { return stream->queue.size() < QUEUE_DEPTH; });
    if (is_behind_another_stream(stream)) {
        start = Start::QUEUED;
        kernel = [earlier = *hardware_queue_of(stream), work = std::move(kernel)] {
            if (wait_for(earlier.stream, earlier.position) == cudaSuccess) work();
        };
    }
    bool runs_here = start == Start::AT_ONCE_IF_IDLE && is_idle(stream);
    stream->submitted += 1;
    if (HardwareQueue* queue = hardware_queue_of(stream)) *queue = {stream, stream->submitted};
    if (runs_here) return execute(stream, std::move(kernel), lock);
    stream->queue.push_back(std::move(kernel));
    if (!std::exchange(stream->has_thread, true)) std::thread(run_queue, stream).detach();
    stream->changed.notify_all();
}

void enter_hardware_queue(cudaStream_t stream) {
    Lock lock = lock_runtime();
    if (stream->capture || !is_behind_another_stream(stream)) return;
    lock.unlock();
    submit(stream, [] {}, Start::QUEUED);
}

cudaError_t launch(cudaStream_t handle, Kernel kernel, Start start) {
    RETURN_IF_FAILS(require_context());
    if (kernel_lag().count()) {
        start = Start::QUEUED;
        kernel = [work = std::move(kernel)] {
            std::this_thread::sleep_for(kernel_lag());
            work();
        };
    }
    submit(resolve(handle), std::move(kernel), start);
    return cudaSuccess;
}

bool runs_at_once(cudaStream_t handle) {
    cudaStream_t stream = resolve(handle);
    Lock lock = lock_runtime();
    return !kernel_lag().count() && !stream->capture && is_idle(stream) && !is_behind_another_stream(stream);
}

bool is_capturing(cudaStream_t handle) { return resolve(handle)->capture; }

cudaError_t wait_for(cudaStream_t stream, uint64_t position) {
    host_waits += 1;
    Lock lock = lock_runtime();
    while (stream->finished < position && !fatal_error()) stream->changed.wait_for(lock, ERROR_POLL_INTERVAL);
    return fatal_error() ? fail(fatal_error()) : cudaSuccess;
}

cudaError_t wait_for_stream(cudaStream_t handle) {
    cudaStream_t stream = resolve(handle);
    Lock lock = lock_runtime();
    if (stream->capture) return invalidate(stream->capture, cudaErrorStreamCaptureUnsupported);
    uint64_t end = stream->submitted;
    lock.unlock();
    return wait_for(stream, end);
}

cudaError_t wait_for_device() {
    std::vector<std::pair<cudaStream_t, uint64_t>> ends;
    Lock lock = lock_runtime();
    for (CUstream_st& stream : streams) {
        if (stream.device == current_device()) ends.emplace_back(&stream, stream.submitted);
    }
    lock.unlock();
    for (auto [stream, end] : ends) RETURN_IF_FAILS(wait_for(stream, end));
    return cudaSuccess;
}

}  // namespace rig

using namespace rig;

// Returns how often this thread has waited for a stream or an event.
extern "C" long rig_host_waits() { return host_waits; }

cudaError_t cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) {
    *lowest = 0;
    *highest = -5;
    return initialize();
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int priority) {
    RETURN_IF_FAILS(require_context());
    Lock lock = lock_runtime();
    auto is_earlier = [&](const CUstream_st& other) { return other.priority == priority && other.name != "default"; };
    long number = std::ranges::count_if(streams, is_earlier);
    *stream = &streams.emplace_back();
    (*stream)->name = std::to_string(priority) + ":" + std::to_string(number);
    (*stream)->device = current_device();
    (*stream)->priority = priority;
    (*stream)->turn = number + 1;  // the default stream has the first
    return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) {
    return cudaStreamCreateWithPriority(stream, flags, 0);
}

cudaError_t cudaStreamCreate(cudaStream_t* stream) { return cudaStreamCreateWithFlags(stream, cudaStreamDefault); }

cudaError_t cudaStreamDestroy(cudaStream_t) { return require_health(); }

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* priority) {
    RETURN_IF_FAILS(initialize());
    *priority = resolve(stream)->priority;
    return cudaSuccess;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
    Recorded recorded("sync stream", stream);
    RETURN_IF_FAILS(require_context());
    RETURN_IF_FAILS(forbid_during_capture());
    return wait_for_stream(stream);
}

cudaError_t cudaStreamQuery(cudaStream_t handle) {
    RETURN_IF_FAILS(require_context());
    RETURN_IF_FAILS(forbid_during_capture());
    cudaStream_t stream = resolve(handle);
    Lock lock = lock_runtime();
    if (stream->capture) return invalidate(stream->capture, cudaErrorStreamCaptureUnsupported);
    return is_idle(stream) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaDeviceSynchronize() {
    Recorded recorded("sync device", nullptr);
    RETURN_IF_FAILS(require_context());
    RETURN_IF_FAILS(forbid_during_capture(Forbidden::IN_ALL_MODES));
    return wait_for_device();
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* argument) {
    return launch(stream, [=] { function(argument); }, Start::QUEUED);
}
