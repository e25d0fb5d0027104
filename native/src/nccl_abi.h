// Declarations for the subset of the ABI, common to NCCL and RCCL, that slurm-ft uses.
//
// nccl.h ships only in packages of hundreds of megabytes, so the build does not need it. native/tests/nccl_check.cpp
// checks these declarations against the real header.
#pragma once

#include <climits>
#include <cstddef>

namespace sft::nccl {

struct Opaque;
using Comm = Opaque*;

enum Result : int { SUCCESS = 0, REMOTE_ERROR = 6, IN_PROGRESS = 7 };

struct UniqueId {
    char bytes[128];
};

// The layout of NCCL 2.18. A newer library reads `size` and `version` and uses defaults for later fields. `size`
// excludes the trailing padding, which newer libraries would read as a traffic class.
struct Config {
    size_t size = 44;
    unsigned magic = 0xcafebeef;
    unsigned version = 21800;
    int blocking = 0;
    int cga_cluster_size = INT_MIN;  // INT_MIN and null: not given
    int min_ctas = INT_MIN;
    int max_ctas = INT_MIN;
    const char* net_name = nullptr;
    int split_share = INT_MIN;
};
static_assert(offsetof(Config, split_share) + sizeof(int) == 44);

constexpr int SPLIT_NO_COLOR = -1;
constexpr int SHRINK_ABORT = 1;  // abort the parent's running operations

// Streams are pointers in CUDA and in HIP.
using Stream = void*;
using GetVersion = Result(int*);
using GetUniqueId = Result(UniqueId*);
using InitRankConfig = Result(Comm*, int, UniqueId, int, Config*);
using GetAsyncError = Result(Comm, Result*);
using AllReduce = Result(const void*, void*, size_t, int, int, Comm, Stream);
using Broadcast = Result(const void*, void*, size_t, int, int, Comm, Stream);
using GroupStart = Result();
using GroupEnd = Result();
using Abort = Result(Comm);
using Finalize = Result(Comm);
using Destroy = Result(Comm);
using UserRank = Result(Comm, int*);
using Count = Result(Comm, int*);
using GetErrorString = const char*(Result);
using GetLastError = const char*(Comm);
using Split = Result(Comm, int, int, Comm*, Config*);
using Shrink = Result(Comm, int*, int, Comm*, Config*, int);

// Required for collectives.
#define SFT_NCCL_NEEDED(_)                    \
    _(GetVersion, ncclGetVersion)             \
    _(GetUniqueId, ncclGetUniqueId)           \
    _(InitRankConfig, ncclCommInitRankConfig) \
    _(GetAsyncError, ncclCommGetAsyncError)   \
    _(AllReduce, ncclAllReduce)               \
    _(Broadcast, ncclBroadcast)               \
    _(GroupStart, ncclGroupStart)             \
    _(GroupEnd, ncclGroupEnd)                 \
    _(Abort, ncclCommAbort)                   \
    _(Finalize, ncclCommFinalize)             \
    _(Destroy, ncclCommDestroy)               \
    _(UserRank, ncclCommUserRank)             \
    _(Count, ncclCommCount)                   \
    _(GetErrorString, ncclGetErrorString)
// Optional: a missing symbol disables only its own feature.
#define SFT_NCCL_OPTIONAL(_)          \
    _(GetLastError, ncclGetLastError) \
    _(Split, ncclCommSplit)           \
    _(Shrink, ncclCommShrink)

}  // namespace sft::nccl
