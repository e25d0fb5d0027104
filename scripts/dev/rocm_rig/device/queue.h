// A hardware queue: a ring of packets, which one thread runs in order.
#pragma once

#include <atomic>

#include <linux/kfd_ioctl.h>

#include "support.h"

namespace rig {

class Queue {
  public:
    // Runs the next packet, and advances the queue.
    using Engine = void (*)(Queue&);

    Queue(const kfd_ioctl_create_queue_args& layout, Engine engine)
        : layout_(layout), thread_(&Queue::serve, this, engine) {}

    ~Queue() {
        is_destroyed_ = true;
        thread_.join();
    }

    // Compute queues count packets, and copy queues count bytes.
    uint64_t position() const { return load(at<uint64_t>(layout_.read_pointer_address)); }
    void advance(uint64_t count) { store(at<uint64_t>(layout_.read_pointer_address), position() + count); }
    uint64_t address_of(uint64_t byte) const { return layout_.ring_base_address + byte % layout_.ring_size; }

    // Abandons the current packet if the queue is destroyed meanwhile.
    template <class Condition>
    void wait_until(Condition is_met) const {
        poll_until([&] { return is_destroyed_ || is_met(); });
        if (is_destroyed_) throw Destroyed{};
    }

  private:
    struct Destroyed {};

    void serve(Engine engine) {
        try {
            while (true) {
                wait_until([&] { return load(at<uint64_t>(layout_.write_pointer_address)) > position(); });
                engine(*this);
            }
        } catch (const Destroyed&) {
        }
    }

    const kfd_ioctl_create_queue_args layout_;
    std::atomic<bool> is_destroyed_{false};
    std::thread thread_;
};

void run_compute_packet(Queue& queue);
void run_copy_packet(Queue& queue);

}  // namespace rig
