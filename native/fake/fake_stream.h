// The stream type shared by the fake driver and the fake NCCL: a count of pending operations.
#pragma once

#include <atomic>
#include <cstdint>

struct FakeStream {
    static constexpr uint32_t MAGIC = 0xfa4e57e4;
    uint32_t magic = MAGIC;
    std::atomic<int> pending{0};
};
