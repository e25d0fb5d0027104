#include "rccl_ring.h"

#include <cstring>

#include "rccl_reduction.h"

namespace rig::rccl {

namespace {

struct Aborted {};

struct Span {
    char* data;
    uint64_t bytes;

    uint64_t count_pieces(uint64_t piece_bytes) const { return (bytes + piece_bytes - 1) / piece_bytes; }

    // Pieces beyond the end are empty. They are sent all the same, because the proxy thread expects them.
    Span piece(uint64_t index, uint64_t piece_bytes) const {
        uint64_t start = std::min(index * piece_bytes, bytes);
        return {data + start, std::min(piece_bytes, bytes - start)};
    }
};

// The part of a collective that one channel carries.
struct Share {
    uint64_t elements;
    uint64_t chunk_bytes;
};

Share share_of(const Work& work, int channel) {
    if (channel == work.first_channel) return {work.first_elements, work.first_chunk_grains * GRAIN_BYTES};
    if (channel == work.last_channel) return {work.last_elements, work.last_chunk_grains * GRAIN_BYTES};
    return {work.middle_elements, work.middle_chunk_grains * GRAIN_BYTES};
}

// This rank's connections to its two neighbors in one channel.
class Ring {
  public:
    Ring(const Group& group, int channel, Slicing slicing, const Queue& queue)
        : group_(group),
          channel_(group.channels[channel]),
          outgoing_(channel_.peers[channel_.next_rank]->outgoing[0]),
          incoming_(channel_.peers[channel_.previous_rank]->incoming[0]),
          slicing_(slicing),
          queue_(queue) {
        skip_to_whole_chunk(outgoing_);
        skip_to_whole_chunk(incoming_);
        store(incoming_.consumed, incoming_.position);
    }

    void broadcast(Span data, uint64_t chunk_bytes, int root) {
        for (uint64_t index = 0; index < data.count_pieces(chunk_bytes); index++) {
            Span chunk = data.piece(index, chunk_bytes);
            if (group_.rank != root) receive(chunk, overwrite());
            if (channel_.next_rank != root) send(chunk);
        }
    }

    // A round has one chunk for each rank. Each goes around the ring once to be reduced, and again to be distributed.
    void all_reduce(Span data, uint64_t chunk_bytes, const Reduction& reduction) {
        int hops = group_.ranks - 1;
        uint64_t round_bytes = group_.ranks * chunk_bytes;
        for (uint64_t index = 0; index < data.count_pieces(round_bytes); index++) {
            Span round = data.piece(index, round_bytes);
            int chunk = channel_.place_in_ring;
            for (int hop = 0; hop < 2 * hops; hop++) {
                send(round.piece(chunk, chunk_bytes));
                chunk = (chunk + group_.ranks - 1) % group_.ranks;
                receive(round.piece(chunk, chunk_bytes), hop < hops ? reduction : overwrite());
            }
        }
    }

  private:
    void send(Span chunk) {
        for (uint64_t index = 0; index < slices_per_chunk(); index++) {
            Span slice = chunk.piece(index, slicing_.slice_slots * outgoing_.slot_bytes);
            uint64_t slot = outgoing_.position % SLOTS;
            outgoing_.position += slicing_.slice_slots;
            wait_until([&] { return load(outgoing_.consumed) + SLOTS >= outgoing_.position; });
            std::memcpy(outgoing_.buffer + slot * outgoing_.slot_bytes, slice.data, slice.bytes);
            if (outgoing_.proxy_slots != nullptr) store(&outgoing_.proxy_slots[slot].bytes, slice.bytes);
            store(outgoing_.written, outgoing_.position);
        }
    }

    void receive(Span chunk, const Reduction& reduction) {
        for (uint64_t index = 0; index < slices_per_chunk(); index++) {
            Span slice = chunk.piece(index, slicing_.slice_slots * incoming_.slot_bytes);
            uint64_t slot = incoming_.position % SLOTS;
            incoming_.position += slicing_.slice_slots;
            wait_until([&] { return load(incoming_.written) >= incoming_.position; });
            reduction.apply(slice.data, incoming_.buffer + slot * incoming_.slot_bytes, slice.bytes);
            store(incoming_.consumed, incoming_.position);
        }
    }

    template <class Condition>
    void wait_until(Condition is_met) const {
        queue_.wait_until([&] { return is_met() || load(group_.abort_flag) != 0; });
        if (!is_met()) throw Aborted{};
    }

    // The previous collective may have had smaller chunks.
    void skip_to_whole_chunk(Connection& connection) const {
        while (connection.position % slicing_.chunk_slots != 0) connection.position++;
    }

    uint64_t slices_per_chunk() const { return slicing_.chunk_slots / slicing_.slice_slots; }

    const Group& group_;
    const Channel& channel_;
    Connection& outgoing_;
    Connection& incoming_;
    const Slicing slicing_;
    const Queue& queue_;
};

// A GPU runs the channels at once. Taking them in turn cannot deadlock, because all ranks use the same order.
void run_channels(const Collective& collective, const Queue& queue) {
    const Work& work = collective.work;
    const Group& group = *collective.group;
    bool is_broadcast = collective.function == BROADCAST;
    bool has_input = !is_broadcast || group.rank == work.root;
    Reduction reduction = is_broadcast ? overwrite() : reduction_of(collective.function, work.order_mask);
    uint64_t offset = 0;
    for (int channel = work.first_channel; channel <= work.last_channel; channel++) {
        Share share = share_of(work, channel);
        Span data{work.output + offset, share.elements * reduction.element_bytes};
        if (has_input) std::memmove(data.data, work.input + offset, data.bytes);
        if (is_broadcast) {
            Ring(group, channel, BROADCAST_SLICING, queue).broadcast(data, share.chunk_bytes, work.root);
        } else {
            Ring(group, channel, ALL_REDUCE_SLICING, queue).all_reduce(data, share.chunk_bytes, reduction);
        }
        offset += data.bytes;
    }
}

}  // namespace

void run_on_rings(const Collective& collective, const Queue& queue) {
    try {
        run_channels(collective, queue);
    } catch (const Aborted&) {  // as on a GPU, the stream goes on without an error, and the output is incomplete
    }
}

}  // namespace rig::rccl
