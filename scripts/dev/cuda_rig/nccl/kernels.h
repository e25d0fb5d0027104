// The kernels of collectives and messages. They block until all peers take part, and leave garbage after an abort.
#pragma once
#include "communicator.h"

namespace rig {

enum class Kind { ALL_REDUCE, REDUCE, BROADCAST, ALL_GATHER, REDUCE_SCATTER, ALL_TO_ALL, SEND, RECEIVE };

struct Operation {
    Kind kind;
    ncclComm_t comm;
    cudaStream_t stream;
    const void* input = nullptr;
    void* output = nullptr;
    size_t count;
    ncclDataType_t type;
    ncclRedOp_t reduction = ncclSum;
    int peer = 0;       // or the root
    double factor = 1;  // multiplies each rank's input

    bool is_message() const { return kind == Kind::SEND || kind == Kind::RECEIVE; }
    std::string description() const;
    // The bytes that fall to one rank of a node. It sends that many to other nodes.
    size_t bytes_per_rank() const;
};

// Runs the operations of one ncclGroupEnd on one communicator.
void run_kernel(const std::vector<Operation>& operations);

}  // namespace rig
