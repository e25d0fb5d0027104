#include "rccl_reduction.h"

#include <cstring>
#include <type_traits>

#include "rccl_layout.h"
#include "support.h"

namespace rig::rccl {

namespace {

template <class T>
T combine(T own, T received, Operator kind, uint64_t order_mask) {
    if (kind == Operator::SUM) return own + received;
    if (kind == Operator::PRODUCT) return own * received;
    if constexpr (std::is_integral_v<T>) {
        return (own ^ order_mask) < (received ^ order_mask) ? own : received;
    } else {
        return order_mask == 0 ? std::min(own, received) : std::max(own, received);
    }
}

template <class T>
Reduction elementwise(Operator kind, uint64_t order_mask) {
    auto apply = [=](char* own_bytes, const char* received_bytes, uint64_t bytes) {
        auto* own = reinterpret_cast<T*>(own_bytes);
        const auto* received = reinterpret_cast<const T*>(received_bytes);
        for (uint64_t index = 0; index < bytes / sizeof(T); index++) {
            own[index] = combine(own[index], received[index], kind, order_mask);
        }
    };
    return {sizeof(T), apply};
}

}  // namespace

Reduction reduction_of(int function, uint64_t order_mask) {
    int index = function - FIRST_ALL_REDUCE;
    auto kind = static_cast<Operator>(index / FUNCTIONS_PER_OPERATOR);
    bool is_all_reduce = index >= 0 && kind <= Operator::MIN_OR_MAX;
    if (is_all_reduce) {
        switch (static_cast<Type>(index % FUNCTIONS_PER_OPERATOR)) {
            case Type::UINT8:
                return elementwise<uint8_t>(kind, order_mask);
            case Type::UINT32:
                return elementwise<uint32_t>(kind, order_mask);
            case Type::UINT64:
                return elementwise<uint64_t>(kind, order_mask);
            case Type::FLOAT32:
                return elementwise<float>(kind, order_mask);
            case Type::FLOAT64:
                return elementwise<double>(kind, order_mask);
        }
    }
    unsupported("RCCL's device function " + std::to_string(function) + " (see rccl_layout.h)");
}

Reduction overwrite() { return {1, std::memcpy}; }

}  // namespace rig::rccl
