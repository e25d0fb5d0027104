// The state of a communicator, and the calls that it runs in the background if it is non-blocking.
#pragma once
#include <nccl.h>
#include <netinet/in.h>

#include <array>
#include <atomic>
#include <set>
#include <source_location>
#include <vector>

#include "rig.h"

namespace rig {

// Each pair of ranks has one TCP connection for each. Kernels use the first two, and the host the others.
enum Channel { COLLECTIVES, MESSAGES, SETUP, MESSAGE_SETUP, CHANNELS };

}  // namespace rig

// It is never deleted, so that a call after its end can be reported.
struct ncclComm {
    int rank = 0;
    int size = 0;
    int device = 0;
    bool is_blocking = true;
    int nodes = 1;
    std::vector<std::array<int, rig::CHANNELS>> sockets = {};  // by peer

    std::atomic<ncclResult_t> error = ncclSuccess;
    std::atomic<int> running_calls = 0;
    std::atomic<bool> is_aborted = false;
    std::atomic<bool> is_freed = false;

    // As in NCCL, the first collective connects on the host, and so does the first message to or from each peer.
    bool has_run_collective = false;
    std::set<std::pair<bool, int>> message_routes = {};  // whether it sends, and the peer

    std::vector<double> factors = {};  // of ncclRedOpCreatePreMulSum
    cudaEvent_t last_kernel = nullptr;
};

namespace rig {

// Returns false, and logs a violation, if the communicator has been freed.
bool is_valid(ncclComm_t comm, std::source_location caller = std::source_location::current());

// Runs `job` in the caller, or in a new thread if the communicator is non-blocking.
ncclResult_t call(ncclComm_t comm, std::function<ncclResult_t()> job);

// Blocks as a kernel does whose peer never answers.
void wait_for_abort(ncclComm_t comm);

// Waits for the communicator's calls and kernels, and then for the whole device, as freeing NCCL's buffers does.
void release(ncclComm_t comm);

// Returns `error`, and keeps the text for ncclGetLastError.
ncclResult_t explain(ncclResult_t error, const char* text);

// Logs a message if RIG_TRACE is at least `level`.
void trace(ncclComm_t comm, const std::string& message, int level = 1);

}  // namespace rig
