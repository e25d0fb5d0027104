// Connects the ranks of a new communicator. As in NCCL, a unique ID is the address of a thread that introduces them.
#include <algorithm>
#include <cstring>
#include <thread>
#include <tuple>

#include "sockets.h"
#include "transfers.h"

using namespace rig;

namespace {

struct Member {
    int rank;
    int size;
    sockaddr_in address;
    size_t node;
    int gpu;
};

struct Greeting {
    int rank;
    int channel;
};

size_t own_node() {
    const char* node = std::getenv("NCCL_HOSTID");
    if (!node) node = std::getenv("SLURMD_NODENAME");
    return std::hash<std::string>()(node ? node : "");
}

// Sends all members their list once the last has arrived.
void introduce(Socket listener) {
    const std::atomic<bool> never = false;
    std::vector<Socket> connections;
    std::vector<Member> members;
    while (members.empty() || connections.size() < members.size()) {
        Socket connection = listener.accept(never);
        Member member;
        if (!connection.receive(&member, sizeof member, never)) return;
        members.resize(member.size);
        members.at(member.rank) = member;
        connections.push_back(std::move(connection));
    }
    for (const Socket& connection : connections) connection.send(members.data(), members.size() * sizeof(Member));
}

bool shares_a_gpu(const std::vector<Member>& members) {
    std::set<std::pair<size_t, int>> gpus;
    for (const Member& member : members) gpus.emplace(member.node, member.gpu);
    return gpus.size() < members.size();
}

int count_nodes(const std::vector<Member>& members) {
    std::set<size_t> nodes;
    for (const Member& member : members) nodes.insert(member.node);
    return nodes.size();
}

// Each rank connects to the lower ranks, and accepts the higher ones.
bool connect_peers(ncclComm_t comm, const Socket& listener, const std::vector<Member>& members) {
    comm->sockets.assign(comm->size, {-1, -1, -1, -1});
    for (int peer = 0; peer < comm->rank; ++peer) {
        for (int channel = 0; channel < CHANNELS; ++channel) {
            Socket connection = Socket::connect(members[peer].address, comm->is_aborted);
            Greeting greeting{comm->rank, channel};
            if (!connection.send(&greeting, sizeof greeting)) return false;
            comm->sockets[peer][channel] = connection.release();
        }
    }
    for (int missing = (comm->size - 1 - comm->rank) * CHANNELS; missing > 0; --missing) {
        Socket connection = listener.accept(comm->is_aborted);
        Greeting greeting;
        if (!connection.receive(&greeting, sizeof greeting, comm->is_aborted)) return false;
        comm->sockets.at(greeting.rank).at(greeting.channel) = connection.release();
    }
    return true;
}

ncclResult_t set_up(ncclComm_t comm, const Socket& listener, const std::vector<Member>& members) {
    if (shares_a_gpu(members)) return explain(ncclInvalidUsage, "Duplicate GPU detected");
    comm->nodes = count_nodes(members);
    if (!connect_peers(comm, listener, members)) return explain(ncclRemoteError, "cannot connect to a peer");
    if (!gather(comm, SETUP, "ready")) return ncclRemoteError;
    std::this_thread::sleep_for(std::chrono::milliseconds(setting("RIG_SETUP_MS")));
    if (setting("RIG_SETUP_WAITS")) cudaDeviceSynchronize();
    trace(comm, comm->is_blocking ? "connected, blocking" : "connected, non-blocking");
    return ncclSuccess;
}

ncclResult_t no_interface() { return explain(ncclSystemError, "no interface matches NCCL_SOCKET_IFNAME"); }

ncclResult_t join(ncclComm_t comm, const sockaddr_in& introducer) {
    Socket listener = Socket::listen();
    if (!listener) return no_interface();
    Member own{comm->rank, comm->size, listener.address(), own_node(), physical_device()};
    std::vector<Member> members(comm->size);
    Socket connection = Socket::connect(introducer, comm->is_aborted);
    bool is_introduced = connection.send(&own, sizeof own) &&
                         connection.receive(members.data(), members.size() * sizeof(Member), comm->is_aborted);
    if (!is_introduced) return explain(ncclRemoteError, "cannot connect to the rank that has created the unique ID");
    return set_up(comm, listener, members);
}

ncclResult_t split(ncclComm_t parent, int color, int key, ncclComm_t child, ncclComm_t* result) {
    struct Choice {
        int color;
        int key;
        Member member;
    };
    Socket listener = Socket::listen();
    if (!listener) return no_interface();
    Member own{parent->rank, parent->size, listener.address(), own_node(), physical_device()};
    auto choices = gather_values(parent, SETUP, Choice{color, key, own});
    if (!choices) return ncclRemoteError;
    if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;

    std::erase_if(*choices, [&](const Choice& choice) { return choice.color != color; });
    std::ranges::stable_sort(*choices, {}, &Choice::key);
    std::vector<Member> members;
    for (const Choice& choice : *choices) {
        if (choice.member.rank == parent->rank) child->rank = members.size();
        members.push_back(choice.member);
    }
    child->size = members.size();
    ncclResult_t outcome = set_up(child, listener, members);
    *result = child;
    return outcome;
}

bool is_blocking(const ncclConfig_t* config, bool otherwise) {
    bool is_configured = config && config->blocking != NCCL_CONFIG_UNDEF_INT;
    return setting("NCCL_COMM_BLOCKING", is_configured ? config->blocking : otherwise);
}

}  // namespace

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
    Socket listener = Socket::listen();
    if (!listener) return no_interface();
    sockaddr_in address = listener.address();
    *id = {};
    std::memcpy(id->internal, &address, sizeof address);
    std::thread(introduce, std::move(listener)).detach();
    return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* result, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
    int device;
    if (cudaGetDevice(&device) != cudaSuccess) return ncclUnhandledCudaError;
    if (cudaFree(nullptr) != cudaSuccess) return ncclUnhandledCudaError;  // creates the context
    sockaddr_in introducer;
    std::memcpy(&introducer, id.internal, sizeof introducer);
    ncclComm_t comm =
        new ncclComm{.rank = rank, .size = size, .device = device, .is_blocking = is_blocking(config, true)};
    *result = comm;
    return call(comm, [=] { return join(comm, introducer); });
}

ncclResult_t ncclCommInitRank(ncclComm_t* result, int size, ncclUniqueId id, int rank) {
    return ncclCommInitRankConfig(result, size, id, rank, nullptr);
}

ncclResult_t ncclCommInitRankScalable(ncclComm_t* result, int size, int rank, int, ncclUniqueId* ids,
                                      ncclConfig_t* config) {
    return ncclCommInitRankConfig(result, size, ids[0], rank, config);
}

ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* result, ncclConfig_t* config) {
    if (!is_valid(parent)) return ncclInvalidArgument;
    *result = nullptr;
    ncclComm_t child = new ncclComm{.device = parent->device, .is_blocking = is_blocking(config, parent->is_blocking)};
    return call(parent, [=] { return split(parent, color, key, child, result); });
}
