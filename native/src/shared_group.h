// Shared-memory collectives between the processes of one node, with NCCL's life cycle.
//
// Rendezvous: rank 0 creates a memfd and sends it to each process of the same user that connects to an abstract Unix
// socket named after the group's token. No files are left behind, even after SIGKILL.
//
// Data transfer: each rank has counters and buffer slots. Data passes through the slots in chunks: each rank copies a
// chunk in, reduces its share across all slots, and copies the result out. Counters only increase (modulo 2^32), and
// ranks synchronize by waiting for all counters to reach a value. A waiting rank checks every few milliseconds whether
// a peer has died, left or aborted. It uses pidfds, so a zombie counts as dead and descriptors inherited by children do
// not matter.
#pragma once

#include <array>
#include <atomic>
#include <cstdint>
#include <vector>

#include "support.h"

namespace sft {

using Token = std::array<uint8_t, 16>;

Token random_token();
// Deterministic, so that all ranks derive the same token.
Token derived_token(const Token& parent, uint64_t first, uint64_t second);

class SharedGroup {
  public:
    SharedGroup(const Token& token, int rank, int ranks);
    ~SharedGroup();
    SharedGroup(const SharedGroup&) = delete;
    SharedGroup& operator=(const SharedGroup&) = delete;

    // These block, and are called by one thread.
    void join();
    void all_reduce(const void* send, void* receive, uint64_t count, int type, int reduction);
    void broadcast(void* buffer, uint64_t bytes, int root);
    struct Pair {
        int64_t first, second;
    };
    std::vector<Pair> exchange(Pair mine);

    // Thread-safe. Fails all blocked operations of the group, in this process and in its peers.
    void abort() noexcept;
    // Peers that still wait for this rank get an error; data that it has delivered stays valid.
    void leave() noexcept;

  private:
    struct Member;
    struct Segment;
    using Counter = std::atomic<uint32_t> Member::*;

    void serve_segment();
    void fetch_segment();
    void map(Fd fd);
    void admit(const Fd& segment, int client, std::vector<bool>& admitted);
    Fd connect_to_root();
    bool poll_or_abort(int fd, short events, int milliseconds);
    Member& member(int rank) const;
    uint8_t* slot(int rank, uint32_t chunk) const;
    void advance(Counter counter, uint32_t value);
    void await(Counter counter, uint32_t value, int only = -1);
    void check_peers(Counter counter, uint32_t value, int only);
    bool reached(int rank, Counter counter, uint32_t value) const;
    bool dead(int rank);
    void notify_peers() noexcept;
    void check_same_operation(uint64_t signature);
    template <class Fill, class Work, class Drain>
    void run_chunked(uint64_t signature, uint64_t bytes, uint64_t chunk_bytes, Fill fill, Work work, Drain drain);

    const Token token_;
    const int rank_, ranks_;
    const uint64_t chunk_bytes_;
    uint32_t chunks_ = 0;  // passed through the slots so far
    uint64_t operations_ = 0;
    Fd wake_;  // readable once aborted
    std::atomic<bool> aborted_{false};
    std::atomic<uint8_t*> base_{nullptr};
    size_t mapped_ = 0;
    std::vector<Fd> pidfds_;
};

}  // namespace sft
