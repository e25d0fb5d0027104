#include "events.h"

#include <cerrno>
#include <condition_variable>
#include <map>
#include <mutex>
#include <utility>

#include "support.h"

namespace rig::events {

// The same as in tests/gpus/rocm/faults.py.
enum class Fault { HANG_RESET, ECC_RESET, SRAM_ECC, POISON, PAGE_FAULT };

namespace {

constexpr uint64_t EVENT_PAGE_OFFSET = 1ull << 63;

struct Event {
    uint32_t type = KFD_IOC_EVENT_SIGNAL;
    uint64_t age = 1;  // rises whenever the event fires, so that several waiters can notice it
    bool is_set = false;
    kfd_event_data fault{};
};

struct Events {
    std::mutex mutex;
    std::condition_variable changed;
    std::map<uint32_t, Event> by_id;
};

// Returns whether the event has news for this waiter, and hands them over.
bool deliver(Event& event, kfd_event_data& waiter) {
    bool was_set = std::exchange(event.is_set, false);
    if (event.type != KFD_IOC_EVENT_SIGNAL) {
        if (was_set) waiter.memory_exception_data = event.fault.memory_exception_data;  // the union's largest member
        return was_set;
    }
    auto& known_age = waiter.signal_event_data.last_event_age;
    bool has_aged = known_age != 0 && known_age != event.age;
    if (has_aged) known_age = event.age;
    return was_set || has_aged;
}

void report(uint32_t type, const kfd_event_data& fault) {
    auto& events = singleton<Events>();
    std::lock_guard lock(events.mutex);
    for (auto& [id, event] : events.by_id) {
        if (event.type != type) continue;
        event.fault = fault;
        event.is_set = true;
    }
    events.changed.notify_all();
}

void report_reset(uint32_t cause) {
    kfd_event_data fault{};
    fault.hw_exception_data.gpu_id = FIRST_GPU_ID;
    fault.hw_exception_data.reset_cause = cause;
    fault.hw_exception_data.memory_lost = 1;
    report(KFD_IOC_EVENT_HW_EXCEPTION, fault);
}

void report_memory_fault(uint32_t error) {
    kfd_event_data fault{};
    fault.memory_exception_data.gpu_id = FIRST_GPU_ID;
    fault.memory_exception_data.ErrorType = error;
    fault.memory_exception_data.failure.NotPresent = error == KFD_MEM_ERR_NO_RAS;
    fault.memory_exception_data.failure.imprecise = error != KFD_MEM_ERR_NO_RAS;
    report(KFD_IOC_EVENT_MEMORY, fault);
}

}  // namespace

int create(kfd_ioctl_create_event_args& request) {
    auto& events = singleton<Events>();
    std::lock_guard lock(events.mutex);
    // An ID is also a slot in the event page, so it must be reused. The first guess is right unless there are gaps.
    uint32_t id = events.by_id.size() + 1;
    if (events.by_id.count(id) != 0) id = 1;
    while (events.by_id.count(id) != 0) id++;
    if (id >= KFD_SIGNAL_EVENT_LIMIT) return ENOSPC;
    events.by_id[id].type = request.event_type;
    request.event_id = id;
    request.event_slot_index = id;
    request.event_trigger_data = id;
    request.event_page_offset = EVENT_PAGE_OFFSET;
    return 0;
}

int destroy(kfd_ioctl_destroy_event_args& request) {
    auto& events = singleton<Events>();
    std::lock_guard lock(events.mutex);
    events.by_id.erase(request.event_id);
    return 0;
}

int set(kfd_ioctl_set_event_args& request) {
    fire(request.event_id);
    return 0;
}

int wait(kfd_ioctl_wait_events_args& request) {
    auto& events = singleton<Events>();
    auto* waiters = at<kfd_event_data>(request.events_ptr);
    auto deliver_all = [&] {
        bool has_news = false;
        for (uint32_t index = 0; index < request.num_events; index++) {
            auto found = events.by_id.find(waiters[index].event_id);
            if (found != events.by_id.end()) has_news |= deliver(found->second, waiters[index]);
        }
        return has_news;
    };
    std::unique_lock lock(events.mutex);
    bool is_complete = events.changed.wait_for(lock, std::chrono::milliseconds(request.timeout), deliver_all);
    request.wait_result = is_complete ? KFD_IOC_WAIT_RESULT_COMPLETE : KFD_IOC_WAIT_RESULT_TIMEOUT;
    return 0;
}

void fire(uint32_t id) {
    auto& events = singleton<Events>();
    std::lock_guard lock(events.mutex);
    auto found = events.by_id.find(id);
    if (found == events.by_id.end()) return;
    found->second.age++;
    found->second.is_set = true;
    events.changed.notify_all();
}

// For tests: tells this process of a fault of the first GPU. Unlike on real hardware, its queues keep running.
extern "C" void fake_kfd_fault(Fault fault) {
    switch (fault) {
        case Fault::HANG_RESET:
            return report_reset(KFD_HW_EXCEPTION_GPU_HANG);
        case Fault::ECC_RESET:
            return report_reset(KFD_HW_EXCEPTION_ECC);
        case Fault::SRAM_ECC:
            return report_memory_fault(KFD_MEM_ERR_SRAM_ECC);
        case Fault::POISON:
            return report_memory_fault(KFD_MEM_ERR_POISON_CONSUMED);
        case Fault::PAGE_FAULT:
            return report_memory_fault(KFD_MEM_ERR_NO_RAS);
    }
}

}  // namespace rig::events
