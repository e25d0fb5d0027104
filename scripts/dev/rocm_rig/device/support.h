// What all parts of the stand-in share.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <string>
#include <thread>

namespace rig {

// These two must agree with topology.py.
constexpr uint32_t FIRST_GPU_ID = 1000;
constexpr uint64_t VRAM_BYTES = 192ull << 30;

constexpr uint64_t NANOSECONDS_PER_SECOND = 1'000'000'000;
constexpr uint64_t GPU_TICKS_PER_SECOND = 100'000'000;

// Ends the process, so that nobody mistakes a gap in the stand-in for the behavior of ROCm or slurm-ft.
[[noreturn]] inline void unsupported(const std::string& what) {
    std::fprintf(stderr, "rocm_rig: the stand-in for the GPU does not support %s\n", what.c_str());
    std::abort();
}

// The process's only T. It is never destroyed, because ROCm's threads and exit handlers outlive static objects.
template <class T>
T& singleton() {
    static T* instance = new T;
    return *instance;
}

// The GPU and the CPU share their addresses.
template <class T = char>
T* at(uint64_t address) {
    return reinterpret_cast<T*>(address);
}

template <class T>
T load(const volatile T* shared) {
    return __atomic_load_n(shared, __ATOMIC_ACQUIRE);
}

template <class T>
void store(volatile T* shared, T value) {
    __atomic_store_n(shared, value, __ATOMIC_RELEASE);
}

inline uint64_t nanoseconds() {
    return std::chrono::nanoseconds(std::chrono::steady_clock::now().time_since_epoch()).count();
}

inline uint64_t gpu_ticks() { return nanoseconds() / (NANOSECONDS_PER_SECOND / GPU_TICKS_PER_SECOND); }

// Hardware spins. This sleeps for longer and longer, so that a waiting GPU does not look like a working process.
template <class Condition>
void poll_until(Condition is_met) {
    constexpr std::chrono::microseconds FIRST_PAUSE{50};
    constexpr std::chrono::microseconds LONGEST_PAUSE{10'000};
    auto pause = FIRST_PAUSE;
    while (!is_met()) {
        std::this_thread::sleep_for(pause);
        pause = std::min(pause + pause / 4, LONGEST_PAUSE);
    }
}

}  // namespace rig
