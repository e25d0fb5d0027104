// Collects the operations of a group, and launches one kernel for each communicator at its end.
#include <algorithm>
#include <thread>
#include <utility>

#include "kernels.h"
#include "transfers.h"

using namespace rig;

namespace {

using Operations = std::vector<Operation>;

thread_local int group_depth = 0;
thread_local std::vector<Operations> grouped_operations;  // by communicator, in the order of their first use
thread_local std::vector<ncclComm_t> grouped_aborts;

// Waits on the host for the peers that these operations use for the first time.
bool connect_routes(ncclComm_t comm, const Operations& operations) {
    std::vector<Transfer> handshakes;
    char byte = 0;
    for (const Operation& operation : operations) {
        if (!operation.is_message()) {
            bool is_first = !std::exchange(comm->has_run_collective, true);
            if (is_first && !gather(comm, SETUP, "collective")) return false;
            continue;
        }
        bool is_first = comm->message_routes.emplace(operation.kind == Kind::SEND, operation.peer).second;
        if (!is_first || operation.peer == comm->rank) continue;
        handshakes.push_back({operation.peer, true, &byte, 1});
        handshakes.push_back({operation.peer, false, &byte, 1});
    }
    return exchange(comm, MESSAGE_SETUP, std::move(handshakes));
}

ncclResult_t launch_kernel(const Operations& operations) {
    ncclComm_t comm = operations.front().comm;
    cudaStream_t stream = operations.front().stream;
    Recorded recorded(comm->nodes > 1 ? "across" : "within", stream);
    recorded.text = operations.front().description();
    for (const Operation& operation : operations) recorded.value += operation.bytes_per_rank();
    if (!connect_routes(comm, operations)) return ncclRemoteError;
    std::this_thread::sleep_for(std::chrono::milliseconds(setting("RIG_LAUNCH_MS")));
    // The kernels of a communicator run in order, whatever their streams.
    bool is_ordered = !is_capturing(stream);
    if (!comm->last_kernel) cudaEventCreateWithFlags(&comm->last_kernel, cudaEventDisableTiming);
    if (is_ordered) cudaStreamWaitEvent(stream, comm->last_kernel, 0);
    if (launch(stream, [operations] { run_kernel(operations); }, Start::QUEUED)) return ncclUnhandledCudaError;
    if (is_ordered) cudaEventRecord(comm->last_kernel, stream);
    return ncclSuccess;
}

Operations& group_of(ncclComm_t comm) {
    for (Operations& operations : grouped_operations) {
        if (operations.front().comm == comm) return operations;
    }
    return grouped_operations.emplace_back();
}

ncclResult_t add(Operation operation) {
    ncclComm_t comm = operation.comm;
    if (!is_valid(comm)) return ncclInvalidArgument;
    if (comm->error) return comm->error;
    if (!comm->is_blocking && comm->running_calls) {
        violation("a non-blocking communicator is used while its previous call is in progress");
        return ncclInvalidArgument;
    }
    if (operation.reduction >= ncclNumOps) {
        operation.factor = comm->factors.at(operation.reduction - ncclNumOps);
        operation.reduction = ncclSum;
    }
    trace(comm, operation.description(), 2);
    ncclGroupStart();
    if (operation.count) group_of(comm).push_back(operation);
    return ncclGroupEnd();
}

double read_scalar(const void* scalar, ncclDataType_t type) {
    const void* value = kernel_address(scalar);
    if (type == ncclFloat64) return *static_cast<const double*>(value);
    if (type == ncclFloat32) return *static_cast<const float*>(value);
    if (type == ncclFloat16) return float(*static_cast<const __half*>(value));
    return float(*static_cast<const __nv_bfloat16*>(value));
}

}  // namespace

ncclResult_t ncclGroupStart() {
    group_depth += 1;
    return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
    if (group_depth == 0) return ncclInvalidUsage;
    group_depth -= 1;
    if (group_depth > 0) return ncclSuccess;
    for (ncclComm_t comm : std::exchange(grouped_aborts, {})) release(comm);
    ncclResult_t result = ncclSuccess;
    for (const Operations& operations : std::exchange(grouped_operations, {})) {
        ncclResult_t outcome = call(operations.front().comm, [operations] { return launch_kernel(operations); });
        if (outcome != ncclSuccess) result = outcome;
    }
    return result;
}

// A group first ends the kernels of all its communicators, so that no release waits for those of another.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
    if (!comm) return ncclSuccess;
    if (!is_valid(comm)) return ncclInvalidArgument;
    trace(comm, "abort");
    comm->is_aborted = true;
    ncclGroupStart();
    grouped_aborts.push_back(comm);
    return ncclGroupEnd();
}

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* reduction, void* scalar, ncclDataType_t type, ncclScalarResidence_t,
                                      ncclComm_t comm) {
    if (!is_valid(comm)) return ncclInvalidArgument;
    *reduction = static_cast<ncclRedOp_t>(ncclNumOps + comm->factors.size());
    comm->factors.push_back(read_scalar(scalar, type));
    return ncclSuccess;
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }

ncclResult_t ncclAllReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t reduction,
                           ncclComm_t comm, cudaStream_t stream) {
    return add({Kind::ALL_REDUCE, comm, stream, input, output, count, type, reduction});
}

ncclResult_t ncclReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t reduction,
                        int root, ncclComm_t comm, cudaStream_t stream) {
    return add({Kind::REDUCE, comm, stream, input, output, count, type, reduction, root});
}

ncclResult_t ncclReduceScatter(const void* input, void* output, size_t count, ncclDataType_t type,
                               ncclRedOp_t reduction, ncclComm_t comm, cudaStream_t stream) {
    return add({Kind::REDUCE_SCATTER, comm, stream, input, output, count, type, reduction});
}

ncclResult_t ncclBroadcast(const void* input, void* output, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t stream) {
    return add({Kind::BROADCAST, comm, stream, input, output, count, type, ncclSum, root});
}

ncclResult_t ncclBcast(void* data, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
    return ncclBroadcast(data, data, count, type, root, comm, stream);
}

ncclResult_t ncclAllGather(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
    return add({Kind::ALL_GATHER, comm, stream, input, output, count, type});
}

ncclResult_t ncclAlltoAll(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                          cudaStream_t stream) {
    return add({Kind::ALL_TO_ALL, comm, stream, input, output, count, type});
}

ncclResult_t ncclSend(const void* input, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
    return add({Kind::SEND, comm, stream, input, nullptr, count, type, ncclSum, peer});
}

ncclResult_t ncclRecv(void* output, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
    return add({Kind::RECEIVE, comm, stream, nullptr, output, count, type, ncclSum, peer});
}
