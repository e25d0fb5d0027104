// Runs the AQL packets of a compute queue: kernels and barriers.
#include <hsa/amd_hsa_signal.h>
#include <hsa/hsa.h>
#include <hsa/hsa_ext_amd.h>

#include "events.h"
#include "kernels.h"
#include "queue.h"

namespace rig {

namespace {

union Packet {
    uint8_t type;
    hsa_kernel_dispatch_packet_t kernel;
    hsa_barrier_and_packet_t barrier;
    hsa_amd_barrier_value_packet_t value_barrier;
};

int64_t value_of(hsa_signal_t signal) { return load(&at<amd_signal_t>(signal.handle)->value); }

bool is_open(const hsa_barrier_and_packet_t& barrier) {
    for (hsa_signal_t signal : barrier.dep_signal) {
        if (signal.handle != 0 && value_of(signal) != 0) return false;
    }
    return true;
}

bool is_open(const hsa_amd_barrier_value_packet_t& barrier) {
    if (barrier.signal.handle == 0) return true;
    int64_t value = value_of(barrier.signal) & barrier.mask;
    switch (barrier.cond) {
        case HSA_SIGNAL_CONDITION_EQ:
            return value == barrier.value;
        case HSA_SIGNAL_CONDITION_NE:
            return value != barrier.value;
        case HSA_SIGNAL_CONDITION_LT:
            return value < barrier.value;
        default:
            return value >= barrier.value;
    }
}

void run(const Packet& packet, const Queue& queue) {
    switch (packet.type) {
        case HSA_PACKET_TYPE_KERNEL_DISPATCH:
            return run_kernel(packet.kernel.kernel_object, packet.kernel.kernarg_address, queue);
        case HSA_PACKET_TYPE_BARRIER_AND:
            return queue.wait_until([&] { return is_open(packet.barrier); });
        case HSA_PACKET_TYPE_VENDOR_SPECIFIC:
            // The other formats maintain caches.
            if (packet.value_barrier.header.AmdFormat != HSA_AMD_PACKET_TYPE_BARRIER_VALUE) return;
            return queue.wait_until([&] { return is_open(packet.value_barrier); });
        default:
            unsupported("the AQL packet " + std::to_string(packet.type));
    }
}

void complete(amd_signal_t& signal, uint64_t start_ticks) {
    // The signal's owner may free it as soon as its value has changed.
    bool interrupts = signal.event_mailbox_ptr != 0;
    uint32_t event = signal.event_id;
    signal.start_ts = start_ticks;
    signal.end_ts = gpu_ticks();
    __atomic_fetch_sub(&signal.value, 1, __ATOMIC_SEQ_CST);
    if (interrupts) events::fire(event);
}

}  // namespace

void run_compute_packet(Queue& queue) {
    auto* slot = at<Packet>(queue.address_of(queue.position() * sizeof(Packet)));
    // A writer first reserves the slot, and sets the type last.
    queue.wait_until([&] { return load(&slot->type) != HSA_PACKET_TYPE_INVALID; });
    Packet packet = *slot;
    uint64_t start_ticks = gpu_ticks();
    run(packet, queue);
    store<uint8_t>(&slot->type, HSA_PACKET_TYPE_INVALID);
    queue.advance(1);
    uint64_t signal = packet.kernel.completion_signal.handle;  // in the same place in all packets
    if (signal != 0) complete(*at<amd_signal_t>(signal), start_ticks);
}

}  // namespace rig
