// CPU tensors that stand for CUDA tensors.
#pragma once
#include <ATen/core/Tensor.h>
#include <ATen/core/ivalue.h>
#include <c10/core/impl/LocalDispatchKeySet.h>

#include "rig.h"

namespace rig {

// Lets this thread call CPU kernels without autograd, autocast or the caller's dispatch modes.
struct PlainCpuScope {
    c10::impl::ForceDispatchKeyGuard keys{
        c10::default_included_set, c10::default_excluded_set | c10::autograd_dispatch_keyset_with_ADInplaceOrView};
};

inline at::Tensor on_cpu_like(const at::Tensor& like, c10::DataPtr memory, size_t size, int64_t offset) {
    c10::Storage storage(c10::Storage::use_byte_size_t(), size, std::move(memory), nullptr, false);
    c10::DispatchKeySet keys(c10::DispatchKey::CPU);
    at::Tensor tensor = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), keys, like.dtype());
    tensor.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), offset);
    tensor._set_conj(like.is_conj());
    tensor._set_neg(like.is_neg());
    return tensor;
}

// Returns a CPU tensor with the memory of a CUDA tensor. Like the pointer that a real kernel gets, it does not keep
// that memory allocated. So memory that is reused too early gives a wrong result.
inline at::Tensor alias(const at::Tensor& tensor) {
    c10::DataPtr memory(kernel_address(tensor.storage().data()), c10::kCPU);
    return on_cpu_like(tensor, std::move(memory), tensor.storage().nbytes(), tensor.storage_offset());
}

// Returns zeros on the CPU with the layout of a tensor, even if its elements overlap.
inline at::Tensor zeros_with_layout(const at::Tensor& tensor) {
    size_t elements = 1;
    for (int64_t dimension = 0; dimension < tensor.dim() && tensor.numel(); ++dimension) {
        elements += (tensor.size(dimension) - 1) * tensor.stride(dimension);
    }
    void* zeros = std::calloc(elements, tensor.element_size());
    return on_cpu_like(tensor, {zeros, zeros, std::free, c10::kCPU}, elements * tensor.element_size(), 0);
}

using TensorFunction = std::function<at::Tensor(const at::Tensor&)>;

// Returns `value` with each tensor in it replaced.
inline c10::IValue map_tensors(const c10::IValue& value, const TensorFunction& function) {
    if (value.isTensor()) return value.toTensor().defined() ? c10::IValue(function(value.toTensor())) : value;
    if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
    c10::impl::GenericList mapped(value.toList().elementType());
    for (const c10::IValue& item : value.toListRef()) mapped.push_back(map_tensors(item, function));
    return mapped;
}

inline std::vector<at::Tensor> tensors_in(const c10::IValue& value) {
    std::vector<at::Tensor> tensors;
    map_tensors(value, [&](const at::Tensor& tensor) { return tensors.emplace_back(tensor); });
    return tensors;
}

}  // namespace rig
