// Collectives for tests only, with the symbols of NCCL and RCCL: built as libnccl.so.2 and as librccl.so.1. The host
// backend does the work; device memory of the fake driver is ordinary memory to it.
//
// Under NCCL's name, calls do not block and a lost peer is an error, as NCCL documents for a network. Under RCCL's
// name, it does what RCCL 2.27.7 does within a node (scripts/dev/rocm_check runs the same tests on that):
//   - Setup, split and shrink block until all peers have called, whatever the configuration says.
//   - They also block while any collective of the process is stuck.
//   - Freeing a communicator whose setup has not succeeded is fatal.
//   - A peer that dies or aborts causes no error. The others wait until they abort.
// In both, a group ID is valid only while its creator is alive, and freeing a communicator under a call is fatal.
//
//   FAKE_NCCL_HANG=Abort       that call blocks for as long as the file FAKE_NCCL_HANG_FILE exists
//   FAKE_NCCL_LAZY=1           the first collective blocks until all peers have called it, as if to connect
//   FAKE_NCCL_OWN_DEVICE=1     RCCL's setup fails unless the current device is the rank
//   FAKE_NCCL_FAIL=AllReduce   that call returns ncclInvalidUsage
//   FAKE_NCCL_ERROR_AFTER=n    after n operations the asynchronous error is ncclRemoteError
//   FAKE_NCCL_WRONG=n          rank n of the first group produces wrong results, also in derived groups
//   FAKE_NCCL_SLOW=n           rank n of the first group is slow
// Compiled with FAKE_OLD it has none of the optional calls.
#include <cstdlib>
#include <cstring>
#include <thread>

#include <csignal>
#include <dlfcn.h>
#include <unistd.h>

#include "backend.h"
#include "fake_stream.h"
#include "nccl_abi.h"

namespace sft::nccl {

struct Opaque {
    explicit Opaque(std::shared_ptr<Communicator> created, int my_rank = 0, int my_gpu = 0)
        : comm(std::move(created)), rank(my_rank), gpu(my_gpu) {}
    std::shared_ptr<Communicator> comm;
    int rank;
    int gpu;  // the rank in the first group
    std::mutex mutex;
    bool set_up = false;
    int operations = 0;
    int busy_polls = 0;  // the number of further polls that return IN_PROGRESS
    std::atomic<bool> aborted{false};
    std::atomic<int> blocked_calls{0}, kernels{0};
    Result error = SUCCESS;
};

}  // namespace sft::nccl

namespace {

using namespace sft;
using namespace sft::nccl;

constexpr auto INVALID_USAGE = static_cast<Result>(5);
constexpr auto SYSTEM_ERROR = static_cast<Result>(2);
constexpr auto INTERNAL_ERROR = static_cast<Result>(3);
constexpr int FOREVER = 1 << 30;
constexpr int POLL_MICROSECONDS = 1000;

std::atomic<int> all_kernels{0};
thread_local bool in_group = false;
thread_local std::vector<Comm> aborted_in_group;

bool is_rccl() {
    Dl_info info;
    dladdr(reinterpret_cast<void*>(&is_rccl), &info);
    return std::strstr(info.dli_fname, "librccl.so") != nullptr;
}

int current_hip_device() {
    int device = -1;
    void* hip = dlopen("libamdhip64.so.7", RTLD_NOW | RTLD_NOLOAD);
    reinterpret_cast<int (*)(int*)>(dlsym(hip, "hipGetDevice"))(&device);
    return device;
}

const char* setting(const char* name) {
    const char* value = std::getenv(name);
    return value != nullptr ? value : "";
}

bool selects_gpu(const char* name, int gpu) {
    const char* value = setting(name);
    return *value != '\0' && std::atoi(value) == gpu;
}

constexpr size_t PID_OFFSET = sizeof(UniqueId::bytes) - sizeof(pid_t);  // offset of the creator's pid in an ID

template <class F>
Result guarded(const char* name, F&& body) {
    if (std::strcmp(setting("FAKE_NCCL_FAIL"), name) == 0) return INVALID_USAGE;
    while (std::strcmp(setting("FAKE_NCCL_HANG"), name) == 0 && access(setting("FAKE_NCCL_HANG_FILE"), F_OK) == 0)
        usleep(POLL_MICROSECONDS);
    try {
        return body();
    } catch (const Error& error) {
        return error.status == SFT_REMOTE ? REMOTE_ERROR : SYSTEM_ERROR;
    }
}

bool has_finished(Communicator& work) {
    try {
        return work.state() == SFT_OK;
    } catch (const Error&) {  // nobody reports a lost peer
        return false;
    }
}

template <class F>
Result block_until(Comm comm, F&& done) {
    comm->blocked_calls += 1;
    while (!comm->aborted && !done()) usleep(POLL_MICROSECONDS);
    Result result = comm->aborted ? INTERNAL_ERROR : SUCCESS;
    if (comm->aborted) usleep(10 * POLL_MICROSECONDS);  // so that an abort that does not wait loses the race
    comm->blocked_calls -= 1;
    return result;
}

// Ends a call on `comm` that has started to connect `target`.
Result connect(Comm comm, Comm target) {
    if (is_rccl()) {
        Result result = block_until(comm, [&] { return all_kernels == 0 && has_finished(*target->comm); });
        if (result == SUCCESS) target->set_up = true;
        return result;
    }
    comm->busy_polls = 2;
    return IN_PROGRESS;
}

void release(Comm comm) {
    if (comm->blocked_calls > 0 || (is_rccl() && !comm->set_up)) {
        std::fputs("a communicator was freed during a call, or before its setup had succeeded\n", stderr);
        std::abort();
    }
    while (comm->kernels > 0) usleep(POLL_MICROSECONDS);
    delete comm;
}

// The stream is busy until the operation is over; after an error it stays so until the abort, as a real kernel does.
void run_kernel(Comm comm, FakeStream* stream) {
    try {
        comm->comm->wait(FOREVER);
    } catch (const Error&) {
        if (!is_rccl()) {
            std::lock_guard<std::mutex> lock(comm->mutex);
            comm->error = REMOTE_ERROR;
        }
        while (!comm->aborted) usleep(POLL_MICROSECONDS);
    }
    all_kernels -= 1;
    stream->pending -= 1;
    comm->kernels -= 1;
}

Result launch(Comm comm, Stream stream) {
    auto* busy = static_cast<FakeStream*>(stream);
    if (busy->magic != FakeStream::MAGIC) return INVALID_USAGE;
    bool connects = *setting("FAKE_NCCL_LAZY") == '1' && comm->operations == 0;
    if (connects && connect(comm, comm) == INTERNAL_ERROR) return INTERNAL_ERROR;
    busy->pending += 1;
    all_kernels += 1;
    comm->kernels += 1;
    std::thread(run_kernel, comm, busy).detach();
    std::lock_guard<std::mutex> lock(comm->mutex);
    comm->operations += 1;
    int limit = std::atoi(setting("FAKE_NCCL_ERROR_AFTER"));
    if (limit > 0 && comm->operations > limit) comm->error = REMOTE_ERROR;
    if (is_rccl()) return SUCCESS;
    comm->busy_polls = 2;
    return IN_PROGRESS;
}

// The host backend refuses work once it has noticed a lost peer. RCCL accepts it, and waits.
template <class F>
void submit(F&& work) {
    try {
        work();
    } catch (const Error& error) {
        if (!is_rccl() || error.status != SFT_REMOTE) throw;
    }
}

}  // namespace

extern "C" {

#define FAKE_API __attribute__((visibility("default")))

FAKE_API Result ncclGetVersion(int* version) {
    *version = 22707;
    return SUCCESS;
}

FAKE_API Result ncclGetUniqueId(UniqueId* id) {
    return guarded("GetUniqueId", [&] {
        backend().unique_id(reinterpret_cast<uint8_t*>(id->bytes));
        pid_t creator = getpid();
        std::memcpy(id->bytes + PID_OFFSET, &creator, sizeof creator);
        return SUCCESS;
    });
}

FAKE_API Result ncclCommInitRankConfig(Comm* comm, int ranks, UniqueId id, int rank, Config* config) {
    return guarded("InitRankConfig", [&] {
        if (config->magic != 0xcafebeef || config->blocking != 0) return INVALID_USAGE;
        pid_t creator;
        std::memcpy(&creator, id.bytes + PID_OFFSET, sizeof creator);
        if (kill(creator, 0) != 0) return SYSTEM_ERROR;
        if (is_rccl() && *setting("FAKE_NCCL_OWN_DEVICE") == '1' && current_hip_device() != rank) return INVALID_USAGE;
        *comm = new Opaque(backend().join(0, reinterpret_cast<uint8_t*>(id.bytes), rank, ranks), rank, rank);
        return connect(*comm, *comm);
    });
}

FAKE_API Result ncclCommGetAsyncError(Comm comm, Result* result) {
    return guarded("GetAsyncError", [&] {
        std::lock_guard<std::mutex> lock(comm->mutex);
        *result = comm->error;
        if (comm->error == SUCCESS && !comm->set_up) comm->set_up = comm->comm->state() == SFT_OK;
        if (comm->error == SUCCESS && (!comm->set_up || comm->busy_polls-- > 0)) *result = IN_PROGRESS;
        return SUCCESS;
    });
}

FAKE_API Result ncclAllReduce(const void* send, void* receive, size_t count, int type, int reduction, Comm comm,
                              Stream stream) {
    return guarded("AllReduce", [&] {
        if (comm->busy_polls > 0) return INVALID_USAGE;  // the previous call is still in progress
        if (selects_gpu("FAKE_NCCL_SLOW", comm->gpu)) usleep(300'000);
        if (selects_gpu("FAKE_NCCL_WRONG", comm->gpu) && count > 0) *static_cast<char*>(const_cast<void*>(send)) = 42;
        submit([&] { comm->comm->all_reduce(send, receive, count, type, reduction, 0); });
        return launch(comm, stream);
    });
}

FAKE_API Result ncclBroadcast(const void*, void* buffer, size_t count, int type, int root, Comm comm, Stream stream) {
    return guarded("Broadcast", [&] {
        if (comm->busy_polls > 0) return INVALID_USAGE;
        submit([&] { comm->comm->broadcast(buffer, count, type, root, 0); });
        return launch(comm, stream);
    });
}

FAKE_API Result ncclGroupStart() {
    in_group = true;
    return SUCCESS;
}

FAKE_API Result ncclGroupEnd() {
    in_group = false;
    for (Comm comm : std::exchange(aborted_in_group, {})) release(comm);
    return SUCCESS;
}

FAKE_API Result ncclCommAbort(Comm comm) {
    return guarded("Abort", [&] {
        comm->aborted = true;
        comm->comm->abort(0);
        in_group ? aborted_in_group.push_back(comm) : release(comm);
        return SUCCESS;
    });
}

FAKE_API Result ncclCommFinalize(Comm comm) {
    return guarded("Finalize", [&] {
        if (is_rccl()) return SUCCESS;
        comm->busy_polls = 2;
        return IN_PROGRESS;
    });
}

FAKE_API Result ncclCommDestroy(Comm comm) {
    return guarded("Destroy", [&] {
        comm->aborted = true;
        comm->comm->close(0);
        release(comm);
        return SUCCESS;
    });
}

FAKE_API Result ncclCommUserRank(Comm comm, int* rank) {
    *rank = comm->rank;
    return SUCCESS;
}

FAKE_API Result ncclCommCount(Comm comm, int* ranks) {
    *ranks = comm->comm->rank_count();
    return SUCCESS;
}

FAKE_API const char* ncclGetErrorString(Result result) {
    if (result == REMOTE_ERROR) return "remote process exited or there was a network error";
    if (result == INVALID_USAGE) return "invalid usage (run with NCCL_DEBUG=WARN for details)";
    if (result == SYSTEM_ERROR) return "unhandled system error (run with NCCL_DEBUG=INFO for details)";
    return "internal error - please report this issue to the NCCL developers";
}

#ifndef FAKE_OLD
FAKE_API const char* ncclGetLastError(Comm) { return "and its detail"; }

FAKE_API Result ncclCommSplit(Comm comm, int color, int key, Comm* child, Config* config) {
    return guarded("Split", [&] {
        if (config->magic != 0xcafebeef) return INVALID_USAGE;
        std::shared_ptr<Communicator> created;
        submit([&] { created = comm->comm->split(color, key); });
        if (created) *child = new Opaque(created, 0, comm->gpu);
        return connect(comm, created ? *child : comm);
    });
}

FAKE_API Result ncclCommShrink(Comm comm, int* excluded, int count, Comm* child, Config* config, int flags) {
    return guarded("Shrink", [&] {
        if (config->magic != 0xcafebeef || flags != SHRINK_ABORT) return INVALID_USAGE;
        auto created = comm->comm->shrink(std::vector<int>(excluded, excluded + count));
        comm->error = SUCCESS;
        *child = new Opaque(created, 0, comm->gpu);
        return connect(comm, *child);
    });
}
#endif
}
