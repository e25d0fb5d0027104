// Moves bytes between the ranks of a communicator.
#pragma once
#include <optional>
#include <string>

#include "communicator.h"

namespace rig {

struct Transfer {
    int peer;
    bool sends;
    char* data;
    size_t remaining;
};

// Runs the transfers together, and those with the same peer and direction in order. Returns false after an abort.
//
// A lost peer blocks it until then, as on InfiniBand or within a node. With RIG_PEER_ERRORS, the loss also becomes the
// communicator's asynchronous error, as over sockets, and ends a wait on the host.
bool exchange(ncclComm_t comm, Channel channel, std::vector<Transfer> transfers);

// Returns each rank's `data`, or nothing if `exchange` fails. It must have the same size in all ranks.
std::optional<std::vector<std::string>> gather(ncclComm_t comm, Channel channel, std::string data);

template <class Value>
std::optional<std::vector<Value>> gather_values(ncclComm_t comm, Channel channel, const Value& own) {
    auto gathered = gather(comm, channel, std::string(reinterpret_cast<const char*>(&own), sizeof own));
    if (!gathered) return std::nullopt;
    std::vector<Value> values(gathered->size());
    for (size_t rank = 0; rank < values.size(); ++rank) {
        (*gathered)[rank].copy(reinterpret_cast<char*>(&values[rank]), sizeof own);
    }
    return values;
}

}  // namespace rig
