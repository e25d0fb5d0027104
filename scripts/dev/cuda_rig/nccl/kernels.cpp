#include "kernels.h"

#include <algorithm>
#include <cstring>

#include "transfers.h"

namespace rig {

namespace {

// These bytes make a finite number in each type, so that only a correct protocol notices them.
constexpr int GARBAGE = 0x3f;

using Inputs = std::vector<std::string>;  // by rank

// What all ranks must pass to a collective.
struct Signature {
    size_t count;
    Kind kind;
    ncclDataType_t type;
    int root;

    bool operator==(const Signature&) const = default;
};

size_t element_bytes(ncclDataType_t type) {
    switch (type) {
        case ncclInt64:
        case ncclUint64:
        case ncclFloat64:
            return 8;
        case ncclInt32:
        case ncclUint32:
        case ncclFloat32:
            return 4;
        case ncclFloat16:
        case ncclBfloat16:
            return 2;
        default:
            return 1;
    }
}

size_t part_bytes(const Operation& operation) { return operation.count * element_bytes(operation.type); }

size_t input_bytes(const Operation& operation) {
    bool has_part_for_each = operation.kind == Kind::REDUCE_SCATTER || operation.kind == Kind::ALL_TO_ALL;
    return part_bytes(operation) * (has_part_for_each ? operation.comm->size : 1);
}

size_t output_bytes(const Operation& operation) {
    bool is_root = operation.peer == operation.comm->rank;
    if (operation.kind == Kind::REDUCE && !is_root) return 0;
    if (operation.kind == Kind::BROADCAST && is_root && operation.input == operation.output) return 0;
    bool has_part_of_each = operation.kind == Kind::ALL_GATHER || operation.kind == Kind::ALL_TO_ALL;
    return part_bytes(operation) * (has_part_of_each ? operation.comm->size : 1);
}

template <class Number>
Number combine(ncclRedOp_t reduction, Number total, Number value) {
    if (reduction == ncclProd) return total * value;
    if (reduction == ncclMax) return std::max(total, value);
    if (reduction == ncclMin) return std::min(total, value);
    return total + value;
}

template <class Element, class Sum = Element>
void reduce_as(const Operation& operation, const Inputs& inputs, size_t first) {
    auto* output = reinterpret_cast<Element*>(kernel_address(operation.output));
    auto term = [&](size_t rank, size_t index) {
        Sum value = Sum(reinterpret_cast<const Element*>(inputs[rank].data())[first + index]);
        return operation.factor == 1 ? value : Sum(value * operation.factor);
    };
    for (size_t index = 0; index < operation.count; ++index) {
        Sum total = term(0, index);
        for (size_t rank = 1; rank < inputs.size(); ++rank) {
            total = combine(operation.reduction, total, term(rank, index));
        }
        output[index] = Element(operation.reduction == ncclAvg ? total / Sum(inputs.size()) : total);
    }
}

void reduce(const Operation& operation, const Inputs& inputs, size_t first) {
    switch (operation.type) {
        case ncclInt8:
            return reduce_as<int8_t>(operation, inputs, first);
        case ncclUint8:
            return reduce_as<uint8_t>(operation, inputs, first);
        case ncclInt32:
            return reduce_as<int32_t>(operation, inputs, first);
        case ncclInt64:
            return reduce_as<int64_t>(operation, inputs, first);
        case ncclFloat16:
            return reduce_as<__half, float>(operation, inputs, first);
        case ncclBfloat16:
            return reduce_as<__nv_bfloat16, float>(operation, inputs, first);
        case ncclFloat32:
            return reduce_as<float>(operation, inputs, first);
        case ncclFloat64:
            return reduce_as<double>(operation, inputs, first);
        default:
            return gap("the type of " + operation.description());
    }
}

// Every rank gets all inputs. That is slow, but only small models train here.
std::optional<Inputs> gather_inputs(const Operation& operation) {
    ncclComm_t comm = operation.comm;
    Signature own{operation.count, operation.kind, operation.type, operation.peer};
    auto signatures = gather_values(comm, COLLECTIVES, own);
    if (!signatures) return std::nullopt;
    if (std::ranges::count(*signatures, own) != comm->size) {
        violation("the ranks have launched different collectives, this one " + operation.description());
        wait_for_abort(comm);
        return std::nullopt;
    }
    std::string input(input_bytes(operation), 0);
    bool has_input = operation.kind != Kind::BROADCAST || operation.peer == comm->rank;
    if (has_input) std::memcpy(input.data(), kernel_address(operation.input), input.size());
    return gather(comm, COLLECTIVES, std::move(input));
}

void write_output(const Operation& operation, const Inputs& inputs) {
    char* output = kernel_address(operation.output);
    size_t part = part_bytes(operation);
    int own_rank = operation.comm->rank;
    if (operation.kind == Kind::BROADCAST) {
        inputs[operation.peer].copy(output, part);
    } else if (operation.kind == Kind::ALL_GATHER || operation.kind == Kind::ALL_TO_ALL) {
        size_t offset = operation.kind == Kind::ALL_TO_ALL ? own_rank * part : 0;
        for (size_t rank = 0; rank < inputs.size(); ++rank) inputs[rank].copy(output + rank * part, part, offset);
    } else {
        reduce(operation, inputs, operation.kind == Kind::REDUCE_SCATTER ? own_rank * operation.count : 0);
    }
}

void run_collective(const Operation& operation) {
    std::optional<Inputs> inputs = gather_inputs(operation);
    if (output_bytes(operation) == 0) return;
    if (inputs) return write_output(operation, *inputs);
    std::memset(kernel_address(operation.output), GARBAGE, output_bytes(operation));
}

void run_messages(ncclComm_t comm, const std::vector<Operation>& operations) {
    std::vector<Transfer> remote;
    std::vector<Transfer> own_sends;
    std::vector<Transfer> own_receives;
    for (const Operation& operation : operations) {
        if (!operation.is_message()) continue;
        bool sends = operation.kind == Kind::SEND;
        char* data = kernel_address(sends ? operation.input : operation.output);
        std::vector<Transfer>& own = sends ? own_sends : own_receives;
        (operation.peer == comm->rank ? own : remote).push_back({operation.peer, sends, data, part_bytes(operation)});
    }
    for (size_t index = 0; index < own_sends.size(); ++index) {
        std::memmove(own_receives.at(index).data, own_sends[index].data, own_sends[index].remaining);
    }
    if (remote.empty() || exchange(comm, MESSAGES, remote)) return;
    for (const Transfer& transfer : remote) {
        if (!transfer.sends) std::memset(transfer.data, GARBAGE, transfer.remaining);
    }
}

}  // namespace

std::string Operation::description() const {
    static const char* const names[] = {"all-reduce",     "reduce",     "broadcast", "all-gather",
                                        "reduce-scatter", "all-to-all", "send",      "receive"};
    return names[static_cast<int>(kind)] + (" of " + std::to_string(count)) + " elements of type " +
           std::to_string(type);
}

size_t Operation::bytes_per_rank() const {
    bool is_divided = kind == Kind::ALL_REDUCE || kind == Kind::REDUCE || kind == Kind::BROADCAST;
    return part_bytes(*this) / (is_divided ? comm->size / comm->nodes : 1);
}

void run_kernel(const std::vector<Operation>& operations) {
    ncclComm_t comm = operations.front().comm;
    if (!is_valid(comm)) return;  // a graph can outlive it
    for (const Operation& operation : operations) {
        if (!operation.is_message()) run_collective(operation);
    }
    run_messages(comm, operations);
}

}  // namespace rig
