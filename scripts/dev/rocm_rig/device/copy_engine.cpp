// Runs the SDMA packets of a copy queue, in the forms that ROCr writes for an MI300X.
#include <cstring>

#include "events.h"
#include "queue.h"

namespace rig {

namespace {

enum Operation { NOP = 0, COPY = 1, FENCE = 5, TRAP = 6, POLL = 8, ATOMIC_ADD = 10, FILL = 11, TIMESTAMP = 13 };

#pragma pack(push, 4)
struct Header {
    uint32_t operation : 8;
    uint32_t : 8;
    uint32_t padding_words : 14;  // of NOP
    uint32_t : 1;
    uint32_t polls_memory : 1;  // of POLL, which otherwise reads a register
};

struct Copy {
    Header header;
    uint32_t last_byte : 30;
    uint32_t byte_order;
    const void* source;
    void* target;
};

struct Fence {
    Header header;
    uint32_t* target;
    uint32_t value;
};

struct Trap {
    Header header;
    uint32_t event : 28;
};

struct Poll {
    Header header;
    const uint32_t* source;
    uint32_t value;
    uint32_t mask;
    uint32_t interval;
};

struct AtomicAdd {
    Header header;
    uint64_t* target;
    uint64_t value;
    uint32_t unused[3];
};

struct Fill {
    Header header;
    uint32_t* target;
    uint32_t value;
    uint32_t last_byte;
};

struct Timestamp {
    Header header;
    uint64_t* target;
};
#pragma pack(pop)

// Returns the packet's size.
size_t run(uint64_t address, const Queue& queue) {
    Header header = *at<Header>(address);
    switch (header.operation) {
        case NOP:
            return sizeof header + header.padding_words * sizeof(uint32_t);
        case COPY: {
            Copy copy = *at<Copy>(address);
            std::memmove(copy.target, copy.source, copy.last_byte + 1);
            return sizeof copy;
        }
        case FENCE: {
            Fence fence = *at<Fence>(address);
            store(fence.target, fence.value);
            return sizeof fence;
        }
        case TRAP:
            events::fire(at<Trap>(address)->event);
            return sizeof(Trap);
        case POLL: {
            Poll poll = *at<Poll>(address);
            if (header.polls_memory) queue.wait_until([&] { return (load(poll.source) & poll.mask) == poll.value; });
            return sizeof poll;
        }
        case ATOMIC_ADD: {
            AtomicAdd add = *at<AtomicAdd>(address);
            __atomic_fetch_add(add.target, add.value, __ATOMIC_SEQ_CST);
            return sizeof add;
        }
        case FILL: {
            Fill fill = *at<Fill>(address);
            std::fill_n(fill.target, fill.last_byte / sizeof fill.value + 1, fill.value);
            return sizeof fill;
        }
        case TIMESTAMP:
            store(at<Timestamp>(address)->target, gpu_ticks());
            return sizeof(Timestamp);
        default:
            unsupported("the SDMA packet " + std::to_string(header.operation));
    }
}

}  // namespace

void run_copy_packet(Queue& queue) { queue.advance(run(queue.address_of(queue.position()), queue)); }

}  // namespace rig
