// The arithmetic of an all-reduce, for integers, float32 and float64.
#pragma once

#include <cstdint>
#include <functional>

namespace rig::rccl {

struct Reduction {
    uint64_t element_bytes;
    std::function<void(char* own, const char* received, uint64_t bytes)> apply;
};

Reduction reduction_of(int function, uint64_t order_mask);

// Takes the received bytes as they are.
Reduction overwrite();

}  // namespace rig::rccl
