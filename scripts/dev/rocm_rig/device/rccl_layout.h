// What RCCL's host code passes to its device kernel, in Debian's build of RCCL 2.27.7.
//
// This is private to RCCL, so check it for each new version. The comments name the structures in its
// src/include/device.h. Members that the stand-in does not need are padding.
#pragma once

#include <cstddef>
#include <cstdint>

namespace rig::rccl {

constexpr uint64_t SLOTS = 8;          // of a connection's buffer
constexpr uint64_t GRAIN_BYTES = 512;  // the unit of chunk sizes

// The slots that one chunk takes, and those that are sent at once. The proxy thread counts in the same way.
struct Slicing {
    uint64_t chunk_slots;
    uint64_t slice_slots;
};
constexpr Slicing ALL_REDUCE_SLICING{4, 2};
constexpr Slicing BROADCAST_SLICING{1, 1};

// The build numbers the device functions. These are for NCCL_ALGO=Ring and NCCL_PROTO=Simple. An all-reduce has the
// number FIRST_ALL_REDUCE + FUNCTIONS_PER_OPERATOR * operator + type. Signed integers use the unsigned functions.
constexpr int BROADCAST = 2;
constexpr int FIRST_ALL_REDUCE = 770;
constexpr int FUNCTIONS_PER_OPERATOR = 20;
enum class Operator { SUM, PRODUCT, MIN_OR_MAX };
enum class Type { UINT8 = 0, UINT32 = 2, UINT64 = 4, FLOAT32 = 8, FLOAT64 = 10 };

// ncclConnFifo
struct ProxySlot {
    char padding1[8];
    uint64_t bytes;
    char padding2[8];
};

// ncclConnInfo
struct Connection {
    char padding1[16];
    char* buffer;
    char padding2[24];
    uint64_t* written;   // counts slots
    uint64_t* consumed;  // likewise
    char padding3[8];
    uint32_t slot_bytes;
    char padding4[20];
    ProxySlot* proxy_slots;  // null unless a proxy thread carries the data, as between nodes
    uint64_t position;       // this side's count, which lasts from one kernel to the next
    char padding5[56];
};

// ncclDevChannelPeer. Collectives use the first connection in each direction.
struct Peer {
    Connection outgoing[3];
    Connection incoming[3];
};

// ncclDevChannel
struct Channel {
    Peer** peers;
    int previous_rank;
    int next_rank;
    char padding1[8];
    int place_in_ring;
    char padding2[356];
};

// ncclDevComm
struct Group {
    int rank;
    int ranks;
    char padding[40];
    const uint32_t* abort_flag;
    Channel* channels;
};

// ncclDevWorkColl. The first and the last channel have shares of their own, and those between have equal ones.
struct Work {
    uint8_t first_channel;
    uint8_t last_channel;
    char padding1[2];
    uint32_t : 1;
    uint32_t root : 30;
    char padding2[8];
    char* output;
    const char* input;
    char padding3[40];
    uint64_t first_elements;
    uint64_t middle_elements;
    uint64_t last_elements;
    uint64_t first_chunk_grains : 21;
    uint64_t middle_chunk_grains : 21;
    uint64_t last_chunk_grains : 21;
    uint64_t order_mask;  // MIN_OR_MAX takes the integer that is smaller after an XOR with it
};

// ncclDevKernelArgs, and the first ncclDevWorkBatch
struct Arguments {
    Group* group;
    char padding1[16];
    uint8_t work_is_elsewhere;
    char padding2[23];
    uint32_t next_batch : 14;
    uint32_t : 3;
    uint32_t function : 15;
    uint32_t work_offset;  // from the start of the arguments
    uint64_t work_bits;    // one for each Work
};

}  // namespace rig::rccl
