#include "transfers.h"

#include <poll.h>
#include <sys/socket.h>

#include <cerrno>

namespace rig {

namespace {

constexpr int ABORT_POLL_MILLISECONDS = 20;

enum class Outcome { MOVED, WOULD_BLOCK, PEER_LOST };

Outcome advance(int socket, Transfer& transfer) {
    ssize_t moved = transfer.sends ? send(socket, transfer.data, transfer.remaining, MSG_DONTWAIT | MSG_NOSIGNAL)
                                   : recv(socket, transfer.data, transfer.remaining, MSG_DONTWAIT);
    if (moved <= 0) {
        bool may_retry = moved < 0 && (errno == EAGAIN || errno == EINTR);
        return may_retry ? Outcome::WOULD_BLOCK : Outcome::PEER_LOST;
    }
    transfer.data += moved;
    transfer.remaining -= moved;
    return Outcome::MOVED;
}

void on_lost_peer(ncclComm_t comm, Channel channel, int peer) {
    trace(comm, "rank " + std::to_string(peer) + " is lost");
    if (setting("RIG_PEER_ERRORS")) comm->error = ncclRemoteError;
    bool is_on_host = channel == SETUP || channel == MESSAGE_SETUP;
    if (is_on_host && comm->error) return;
    wait_for_abort(comm);
}

}  // namespace

bool exchange(ncclComm_t comm, Channel channel, std::vector<Transfer> transfers) {
    while (!comm->is_aborted) {
        std::erase_if(transfers, [](const Transfer& transfer) { return transfer.remaining == 0; });
        if (transfers.empty()) return true;
        std::set<std::pair<bool, int>> routes;
        std::vector<pollfd> blocked;
        for (Transfer& transfer : transfers) {
            bool is_first_of_route = routes.emplace(transfer.sends, transfer.peer).second;
            if (!is_first_of_route) continue;
            int socket = comm->sockets[transfer.peer][channel];
            Outcome outcome = advance(socket, transfer);
            if (outcome == Outcome::PEER_LOST) {
                on_lost_peer(comm, channel, transfer.peer);
                return false;
            }
            short awaited = transfer.sends ? POLLOUT : POLLIN;
            if (outcome == Outcome::WOULD_BLOCK) blocked.push_back({socket, awaited, 0});
        }
        if (blocked.size() == routes.size()) poll(blocked.data(), blocked.size(), ABORT_POLL_MILLISECONDS);
    }
    return false;
}

std::optional<std::vector<std::string>> gather(ncclComm_t comm, Channel channel, std::string data) {
    std::vector<std::string> gathered(comm->size, data);
    std::vector<Transfer> transfers;
    for (int peer = 0; peer < comm->size; ++peer) {
        if (peer == comm->rank) continue;
        transfers.push_back({peer, true, data.data(), data.size()});
        transfers.push_back({peer, false, gathered[peer].data(), data.size()});
    }
    if (!exchange(comm, channel, std::move(transfers))) return std::nullopt;
    return gathered;
}

}  // namespace rig
