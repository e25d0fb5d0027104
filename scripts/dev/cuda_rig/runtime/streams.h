// A stream is a queue of kernels, and a thread that runs them.
#pragma once
#include <condition_variable>
#include <cstdint>
#include <deque>

#include "devices.h"

// It is never freed, so an event may refer to it at any time.
struct CUstream_st {
    int device = 0;
    int priority = 0;
    long turn = 0;  // selects its hardware queue
    std::string name = "default";  // or its priority, and its number among the streams of that priority
    std::deque<rig::Kernel> queue;
    uint64_t submitted = 0;
    uint64_t finished = 0;
    bool is_running = false;
    bool has_thread = false;
    std::condition_variable changed;
    cudaGraph_t capture = nullptr;
};

namespace rig {

// Replaces the handles of the default stream by that of this thread's GPU.
cudaStream_t resolve(cudaStream_t handle);

// Like `launch`, but for work that takes no time on a GPU, such as a wait for an event.
void submit(cudaStream_t stream, Kernel kernel, Start start);

// Puts what follows in this stream behind the work of other streams in its hardware queue.
void enter_hardware_queue(cudaStream_t stream);

// Waits until the stream has finished this number of kernels, or the GPU has failed.
cudaError_t wait_for(cudaStream_t stream, uint64_t position);
cudaError_t wait_for_stream(cudaStream_t handle);
cudaError_t wait_for_device();

}  // namespace rig
