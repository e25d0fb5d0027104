// Records what a process asks of its GPU, for scripts/bench/step. Each call is a line with these fields:
// kind, stream, value, the nanoseconds of CPU time that its thread has spent outside the rig since its last call, text.
#include <atomic>
#include <ctime>
#include <fstream>
#include <mutex>

#include "streams.h"

namespace rig {

namespace {

std::atomic<bool> is_recording = false;
std::mutex& mutex = *new std::mutex;
std::string& lines = *new std::string;
thread_local int depth = 0;
thread_local long left_at = 0;  // 0 until the thread's first recorded call has returned

long cpu_nanoseconds() {
    timespec time;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
    return time.tv_sec * 1'000'000'000L + time.tv_nsec;
}

}  // namespace

Recorded::Recorded(const char* kind, cudaStream_t stream, long value) : value(value), kind_(kind), stream_(stream) {
    is_shown_ = depth++ == 0 && is_recording;
    if (is_shown_ && left_at) host_nanoseconds_ = cpu_nanoseconds() - left_at;
}

Recorded::~Recorded() {
    depth -= 1;
    if (!is_shown_) return;
    std::string stream = resolve(stream_)->name;
    {
        std::lock_guard lock(mutex);
        lines += kind_ + ('\t' + stream) + '\t' + std::to_string(value) + '\t' + std::to_string(host_nanoseconds_);
        lines += '\t' + text + '\n';
    }
    left_at = cpu_nanoseconds();
}

}  // namespace rig

extern "C" void rig_timeline_start() { rig::is_recording = true; }

extern "C" void rig_timeline_note(const char* kind, cudaStream_t stream, long value, const char* text) {
    rig::Recorded(kind, stream, value).text = text;
}

extern "C" void rig_timeline_save(const char* path) {
    rig::is_recording = false;
    std::lock_guard lock(rig::mutex);
    std::ofstream(path, std::ios::app) << rig::lines;
}
