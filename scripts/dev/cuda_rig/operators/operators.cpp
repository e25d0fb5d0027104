// Replaces ATen's CUDA kernels when it is loaded. Allocation, views, copies to and from the host, `item` and everything
// outside ATen remain torch's CUDA code. This is the only file to compile here, because torch's headers take a minute.
#include <ATen/ops/copy_native.h>
#include <torch/library.h>

#include <set>

#include "call.h"

namespace rig {

namespace {

using c10::DispatchKey;

// The CUDA implementations of these launch no kernel.
const std::set<std::string> HOST_OPERATORS = {
    "aten::_efficientzerotensor",
    "aten::_fused_sdp_choice",
    "aten::_local_scalar_dense",
    "aten::_pin_memory",
    "aten::empty",
    "aten::empty_strided",
    "aten::is_pinned",
    "aten::is_set_to",
    "aten::record_stream",
    "aten::resize_",
    "aten::set_",
};

// CUDA loads a kernel at its first launch, which may wait for the whole device.
void load_lazily(const std::string& name, cudaStream_t stream) {
    static std::mutex mutex;
    static std::set<std::string> loaded;
    std::unique_lock lock(mutex);
    bool is_first = loaded.insert(name).second;
    lock.unlock();
    if (is_first && !is_capturing(stream)) cudaDeviceSynchronize();
}

void compute(const c10::OperatorHandle& op, Values* stack) {
    static const bool loads_lazily = setting("RIG_LAZY_LOADING");
    Call call(op, torch::jit::pop(*stack, op.schema().arguments().size()));
    Recorded recorded(call.depends_on_data() ? "sync stream" : "kernel", call.stream());
    if (loads_lazily) load_lazily(op.schema().name(), call.stream());
    Values results = call.run();
    if (recorded.is_shown()) {
        recorded.text = op.schema().name();
        recorded.value = call.traffic(results);
    }
    for (c10::IValue& result : results) stack->push_back(std::move(result));
}

void decompose(const c10::OperatorHandle& op, Values* stack) {
    op.callBoxedForDispatchKey(DispatchKey::CompositeExplicitAutograd, *stack);
}

at::Tensor& copy(at::Tensor& target, const at::Tensor& source, bool non_blocking) {
    bool is_within_gpu = target.is_cuda() && target.device() == source.device();
    bool needs_kernel = is_within_gpu && target.numel() && !source._is_zerotensor();
    if (!needs_kernel) return at::native::copy_(target, source, non_blocking);
    c10::DeviceGuard guard(target.device());
    cudaStream_t stream = c10::cuda::getCurrentCUDAStream().stream();
    Recorded recorded("kernel", stream, stored_bytes(target) + stored_bytes(source));
    recorded.text = "aten::copy_";
    Kernel kernel = [to = alias(target), from = alias(source)] {
        PlainCpuScope scope;
        to.copy_(from);
    };
    C10_CUDA_CHECK(launch(stream, std::move(kernel)));
    return target;
}

bool has_cuda_kernel(const c10::OperatorHandle& op) {
    const c10::FunctionSchema& schema = op.schema();
    if (!schema.name().starts_with("aten::") || HOST_OPERATORS.contains(schema.name())) return false;
    auto is_view = [](const c10::Argument& result) { return result.alias_info() && !is_written(result); };
    return op.hasKernelForDispatchKey(DispatchKey::CUDA) && std::ranges::none_of(schema.returns(), is_view);
}

torch::CppFunction replacement_of(const c10::OperatorHandle& op) {
    bool is_composite = !op.hasKernelForDispatchKey(DispatchKey::CPU) &&
                        op.hasKernelForDispatchKey(DispatchKey::CompositeExplicitAutograd);
    if (is_composite) return torch::CppFunction::makeFromBoxedFunction<decompose>();
    return torch::CppFunction::makeFromBoxedFunction<compute>();
}

// torch warns when a kernel is replaced.
struct IgnoredWarnings : c10::WarningHandler {
    void process(const c10::Warning&) override {}
};

torch::Library* install() {
    IgnoredWarnings ignored;
    c10::WarningUtils::WarningHandlerGuard guard(&ignored);
    auto* library = new torch::Library(torch::Library::IMPL, "aten", DispatchKey::CUDA, __FILE__, __LINE__);
    c10::Dispatcher& dispatcher = c10::Dispatcher::singleton();
    for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
        std::optional<c10::OperatorHandle> op = dispatcher.findSchema(name);
        if (op && has_cuda_kernel(*op)) library->impl(c10::toString(name).c_str(), replacement_of(*op));
    }
    library->impl("copy_", copy);
    return library;
}

[[maybe_unused]] torch::Library* const installed = install();

}  // namespace

}  // namespace rig
