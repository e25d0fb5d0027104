// One call of an ATen operator on CUDA tensors. Its CPU kernel runs in the current stream, on their memory.
#pragma once
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/empty_strided.h>
#include <c10/core/DeviceGuard.h>
#include <c10/cuda/CUDAException.h>
#include <c10/cuda/CUDAStream.h>

#include "tensors.h"

namespace rig {

using Values = std::vector<c10::IValue>;

inline bool is_written(const c10::Argument& argument) {
    return argument.alias_info() && argument.alias_info()->isWrite();
}

inline long stored_bytes(const c10::IValue& value) {
    long bytes = 0;
    for (const at::Tensor& tensor : tensors_in(value)) bytes += tensor.numel() * tensor.element_size();
    return bytes;
}

// Runs an operator on CPU tensors. It holds no CUDA tensor, so it can wait in a stream.
struct CpuKernel {
    c10::OperatorHandle op;
    std::optional<size_t> generator_position = {};
    uint64_t seed = 0;
    std::vector<size_t> empty_outputs = {};  // the positions of `out` arguments that the operator resizes

    // Returns the operator's results, followed by those outputs.
    Values operator()(Values values) const {
        PlainCpuScope scope;
        if (generator_position) values[*generator_position] = at::detail::createCPUGenerator(seed);
        Values outputs;
        for (size_t position : empty_outputs) {
            values[position] = at::empty_strided({0}, {1}, values[position].toTensor().options());
            outputs.push_back(values[position]);
        }
        op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &values);
        values.insert(values.end(), outputs.begin(), outputs.end());
        return values;
    }
};

// Copies what a CpuKernel has returned into the memory of the CUDA results.
struct Destinations {
    std::vector<size_t> positions;
    std::vector<at::Tensor> aliases;  // one for each tensor at those positions

    void fill(const Values& results) const {
        PlainCpuScope scope;
        auto next = aliases.begin();
        for (size_t position : positions) {
            for (const at::Tensor& result : tensors_in(results[position])) (next++)->copy_(result);
        }
    }
};

class Call {
  public:
    Call(const c10::OperatorHandle& op, Values arguments)
        : schema_(op.schema()), arguments_(std::move(arguments)), guard_(find_device()), kernel_{op} {
        device_ = guard_.current_device().value();
        stream_ = c10::cuda::getCurrentCUDAStream().stream();
        for (size_t position = 0; position < arguments_.size(); ++position) prepare_argument(position);
    }

    cudaStream_t stream() const { return stream_; }

    // Returns the CUDA results. As on a GPU, the host waits only if their number or shape depends on the data.
    Values run() {
        Values inputs = cpu_arguments(alias);
        std::optional<Values> shapes;
        if (!depends_on_data() && !runs_at_once(stream_)) shapes = find_shapes();
        Destinations destinations;
        if (shapes) {
            Values results = allocate(*shapes, destinations);
            C10_CUDA_CHECK(
                launch(stream_, [destinations, kernel = kernel_, inputs] { destinations.fill(kernel(inputs)); }));
            return results;
        }
        if (!runs_at_once(stream_)) C10_CUDA_CHECK(cudaStreamSynchronize(stream_));
        C10_CUDA_CHECK(cudaGetLastError());
        Values computed = kernel_(inputs);
        Values results = allocate(computed, destinations);
        destinations.fill(computed);
        return results;
    }

    bool depends_on_data() const {
        if (schema_.name() == "aten::index") {
            auto is_mask = [](const at::Tensor& index) { return index.element_size() == 1; };
            return std::ranges::any_of(tensors_in(arguments_[1]), is_mask);
        }
        return kernel_.op.hasTag(at::Tag::data_dependent_output) || kernel_.op.hasTag(at::Tag::dynamic_output_shape);
    }

    // Returns the bytes of memory that the operator reads and writes, if it touches each element once.
    long traffic(const Values& results) const {
        long bytes = 0;
        for (size_t position = 0; position < arguments_.size(); ++position) {
            const c10::Argument& declared = schema_.arguments()[position];
            bool is_read_and_written = is_written(declared) && !declared.is_out();
            bytes += stored_bytes(arguments_[position]) * (is_read_and_written ? 2 : 1);
        }
        for (size_t position = 0; position < results.size(); ++position) {
            if (!is_written(schema_.returns()[position])) bytes += stored_bytes(results[position]);
        }
        return bytes;
    }

  private:
    std::optional<c10::Device> find_device() const {
        for (const c10::IValue& argument : arguments_) {
            if (argument.isDevice()) return argument.toDevice();
            for (const at::Tensor& tensor : tensors_in(argument)) {
                if (tensor.is_cuda()) return tensor.device();
            }
        }
        return c10::Device(c10::kCUDA);
    }

    void prepare_argument(size_t position) {
        c10::IValue& argument = arguments_[position];
        const c10::Argument& declared = schema_.arguments()[position];
        argument = map_tensors(argument, [&](const at::Tensor& tensor) { return on_own_device(tensor); });
        if (declared.name() == "generator") {
            kernel_.generator_position = position;
            kernel_.seed =
                next_seed(argument.isNone() ? at::globalContext().defaultGenerator(device_) : argument.toGenerator());
        }
        bool is_empty_output = declared.is_out() && argument.isTensor() && argument.toTensor().numel() == 0;
        if (is_empty_output) kernel_.empty_outputs.push_back(position);
    }

    // CUDA kernels accept scalars and indices from the host, and no other tensor.
    at::Tensor on_own_device(const at::Tensor& tensor) const {
        bool is_scalar = tensor.is_cpu() && tensor.dim() == 0;
        if (tensor.device() == device_ || is_scalar) return tensor;
        bool is_index =
            tensor.is_cpu() && !tensor.is_floating_point() && schema_.name().find("index") != std::string::npos;
        TORCH_CHECK(is_index, "Expected all tensors to be on the same device, but found ", device_, " and ",
                    tensor.device(), " in ", schema_.name());
        return tensor.to(device_);
    }

    // The CUDA generator's real seed and offset determine the random numbers, so restoring its state repeats them.
    static uint64_t next_seed(at::Generator generator) {
        std::lock_guard lock(generator.mutex());
        uint64_t offset = generator.get_offset();
        generator.set_offset(offset + 4);
        uint64_t mixed = (generator.current_seed() * 0x9E3779B97F4A7C15 + offset) * 0xBF58476D1CE4E5B9;
        return mixed >> 32;  // the CPU generator uses only 32 bits
    }

    // A launch reads the scalars from the host at once.
    Values cpu_arguments(const TensorFunction& replace_cuda_tensor) const {
        PlainCpuScope scope;
        TensorFunction replace = [&](const at::Tensor& tensor) {
            if (tensor.is_cuda()) return replace_cuda_tensor(tensor);
            return tensor.unsafeGetTensorImpl()->is_wrapped_number() ? tensor : tensor.clone();
        };
        Values values;
        for (const c10::IValue& argument : arguments_) {
            values.push_back(argument.isDevice() ? c10::IValue(c10::Device(c10::kCPU))
                                                 : map_tensors(argument, replace));
        }
        return values;
    }

    // Returns results of the right shapes, from a trial on made-up values. Returns nothing if the operator rejects
    // those.
    std::optional<Values> find_shapes() const {
        bool is_in_place = kernel_.empty_outputs.empty() && std::ranges::all_of(schema_.returns(), is_written);
        if (is_in_place) return Values(schema_.returns().size());
        try {
            return kernel_(cpu_arguments(zeros_with_layout));
        } catch (const std::exception&) {  // such as a division of integers
        }
        try {
            return kernel_(cpu_arguments([](const at::Tensor& tensor) { return zeros_with_layout(tensor).fill_(1); }));
        } catch (const std::exception& error) {
            gap(schema_.name() + " has to wait for its stream: " + std::string(error.what()).substr(0, 100));
            return std::nullopt;
        }
    }

    const c10::IValue& argument_behind(const c10::Argument& result) const {
        for (size_t position = 0; position < arguments_.size(); ++position) {
            const c10::Argument& declared = schema_.arguments()[position];
            if (is_written(declared) && *declared.alias_info() == *result.alias_info()) return arguments_[position];
        }
        TORCH_CHECK(false, "no argument of ", schema_.name(), " is its result");
    }

    // Returns CUDA results that are shaped like what a CpuKernel has returned, and resizes the empty outputs.
    Values allocate(const Values& shapes, Destinations& destinations) const {
        TensorFunction allocate_like = [&](const at::Tensor& like) {
            at::Tensor tensor = at::empty_strided(like.sizes(), like.strides(), like.options().device(device_));
            destinations.aliases.push_back(alias(tensor));
            return tensor;
        };
        Values results;
        size_t position = 0;
        for (const c10::Argument& declared : schema_.returns()) {
            if (is_written(declared)) {
                results.push_back(argument_behind(declared));
            } else {
                results.push_back(map_tensors(shapes[position], allocate_like));
                destinations.positions.push_back(position);
            }
            position += 1;
        }
        for (size_t output : kernel_.empty_outputs) {
            const at::Tensor& resized = arguments_[output].toTensor().resize_(shapes[position].toTensor().sizes());
            destinations.aliases.push_back(alias(resized));
            destinations.positions.push_back(position);
            position += 1;
        }
        return results;
    }

    const c10::FunctionSchema& schema_;
    Values arguments_;
    c10::OptionalDeviceGuard guard_;
    CpuKernel kernel_;
    c10::Device device_ = c10::kCUDA;
    cudaStream_t stream_ = nullptr;
};

}  // namespace rig
