// Stands in for RCCL's device kernel: an all-reduce or a broadcast on the rings that its host code has connected.
//
// So the data takes RCCL's own paths: a peer's mapped memory within a node, and proxy threads and sockets between
// nodes. Like the real kernel, this one waits for a missing peer until the abort flag is set.
#pragma once

#include "queue.h"
#include "rccl_layout.h"

namespace rig::rccl {

struct Collective {
    const Group* group;
    int function;
    Work work;
};

void run_on_rings(const Collective& collective, const Queue& queue);

}  // namespace rig::rccl
