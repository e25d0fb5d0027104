// Registers an emulated "cuda" device in a CPU build of torch, whose CUDA dispatch key is unused. Kernels are the
// CPU's. Load this library before importing torch. __init__.py lists the rules that the device enforces.
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <algorithm>
#include <chrono>
#include <map>
#include <thread>

extern "C" {
int PyGILState_Check();
void* PyEval_SaveThread();
void PyEval_RestoreThread(void*);
}
using namespace c10;
using at::Tensor;

namespace {
constexpr int DEVICES = 2;
constexpr uintptr_t UNREADABLE = uintptr_t{1} << 60;
thread_local DeviceIndex current = 0;
thread_local StreamId current_stream[DEVICES] = {};
std::atomic<long> next_stream{1}, next_task{1};
std::atomic<long> contexts{0}, allocated{0}, peak{0};
DeviceIndex index_of(Device d) { return d.has_index() ? d.index() : current; }

// A real driver silently spends about 0.5 GB on each context, so this is logged rather than raised.
void create_context(DeviceIndex device) {
    long before = contexts.fetch_or(1 << device);
    if (before && !(before & 1 << device))
        fprintf(stderr, "emulated GPU: violation: a second context, on device %d\n", device);
}

// Streams. Kernels compute at once, so a stream holds only its pending copies and collectives, and the time at which
// torch.cuda._sleep ends.
using Clock = std::chrono::steady_clock;
Clock::duration in_ticks(double seconds) {
    return std::chrono::duration_cast<Clock::duration>(std::chrono::duration<double>(seconds));
}
struct Task {
    std::atomic<bool> done{false};
    std::function<void()> copy;  // empty for a collective, which Python completes
};
using Tasks = std::vector<std::shared_ptr<Task>>;
struct Work {
    Tasks tasks;
    Clock::time_point end;
};
auto& lock = *new std::recursive_mutex;
auto& streams = *new std::map<StreamId, Work>;
auto& collectives = *new std::map<long, std::shared_ptr<Task>>;
using Graph = std::vector<std::function<void()>>;
thread_local Graph* capture = nullptr;

Work pending(StreamId id) {
    std::lock_guard guard(lock);
    std::erase_if(streams[id].tasks, [](auto& task) { return task->done.load(); });
    streams[id].end = std::max(streams[id].end, Clock::now());
    return streams[id];
}
void append(StreamId id, const Work& more) {
    std::lock_guard guard(lock);
    streams[id].end = std::max(streams[id].end, more.end);
    auto& queue = streams[id].tasks;
    for (auto& task : more.tasks)
        if (!task->done && std::find(queue.begin(), queue.end(), task) == queue.end()) queue.push_back(task);
}

// HIP's hardware queues, which the streams get in turn. Each holds the collectives that block it. CUDA has none here.
auto& hardware_queues = *new std::vector<Tasks>;
void block_queue(StreamId id, const Tasks& tasks) {
    std::lock_guard guard(lock);
    if (hardware_queues.empty()) return;
    auto& queue = hardware_queues[id % hardware_queues.size()];
    std::erase_if(queue, [](auto& task) { return task->done.load(); });
    for (auto& task : tasks) {
        bool is_collective = !task->copy;
        if (is_collective && !std::ranges::count(queue, task)) queue.push_back(task);
    }
}
// Puts the stream's next operation behind the collectives that block its hardware queue.
void enter_queue(StreamId id) {
    std::lock_guard guard(lock);
    if (!hardware_queues.empty()) append(id, {hardware_queues[id % hardware_queues.size()]});
}
void stream_wait(StreamId id, const Work& work) {
    append(id, work);
    block_queue(id, work.tasks);
}

// Returns whether all collectives have completed. With `copies`, also performs the copies that they do not block.
bool make_progress(const Tasks& tasks, bool copies) {
    std::lock_guard guard(lock);
    for (auto& task : tasks) {
        if (!task->done && !task->copy) return false;
        if (!task->done && copies) task->copy(), task->done = true;
    }
    return true;
}
bool has_ended(const Work& work) { return Clock::now() >= work.end && make_progress(work.tasks, true); }
void await(const Work& work, bool copies, Clock::time_point until = {}) {
    if (Clock::now() >= until && make_progress(work.tasks, copies)) return;
    void* python = PyGILState_Check() ? PyEval_SaveThread() : nullptr;
    std::this_thread::sleep_until(until);
    for (int pause = 200; !make_progress(work.tasks, copies); pause = std::min(pause * 3 / 2, 3000))
        std::this_thread::sleep_for(std::chrono::microseconds(pause));
    if (python) PyEval_RestoreThread(python);
}
void host_wait(const Work& work) {
    TORCH_CHECK(!capture, "emulated GPU: the host waits while a graph is captured");
    await(work, true, work.end);
}

struct Guard : impl::DeviceGuardImplInterface {
    static Stream make(Device d, StreamId id) { return Stream(Stream::UNSAFE, Device(kCUDA, index_of(d)), id); }
    static Work& state_of(void* event) { return *static_cast<Work*>(event); }
    DeviceType type() const override { return kCUDA; }
    DeviceIndex deviceCount() const noexcept override { return DEVICES; }
    Device getDevice() const override { return {kCUDA, current}; }
    void uncheckedSetDevice(Device d) const noexcept override { current = index_of(d); }
    void setDevice(Device d) const override {
        TORCH_CHECK(d.index() < DEVICES, "emulated GPU: invalid device ordinal");
        uncheckedSetDevice(d);
    }
    Device exchangeDevice(Device d) const override {
        Device before = getDevice();
        return setDevice(d), before;
    }
    Stream getStream(Device d) const override { return make(d, current_stream[index_of(d)]); }
    Stream getDefaultStream(Device d) const override { return make(d, 0); }
    Stream getNewStream(Device d, int) const override { return make(d, next_stream++); }
    Stream getStreamFromGlobalPool(Device d, bool) const override { return make(d, next_stream++); }
    Stream exchangeStream(Stream s) const override {
        return make(s.device(), std::exchange(current_stream[s.device_index()], s.id()));
    }
    void record(void** event, const Stream& s, DeviceIndex, EventFlag) const override {
        if (!*event) *event = new Work;
        enter_queue(s.id());
        state_of(*event) = pending(s.id());
    }
    void destroyEvent(void* event, DeviceIndex) const noexcept override { delete static_cast<Work*>(event); }
    void block(void* event, const Stream& s) const override { stream_wait(s.id(), state_of(event)); }
    bool queryEvent(void* event) const override { return has_ended(state_of(event)); }
    bool queryStream(const Stream& s) const override { return has_ended(pending(s.id())); }
    void synchronizeEvent(void* event) const override { host_wait(state_of(event)); }
    void synchronizeStream(const Stream& s) const override { host_wait(pending(s.id())); }
    void synchronizeDevice(DeviceIndex device) const override {
        create_context(device < 0 ? current : device);
        Work all;
        {
            std::lock_guard guard(lock);
            for (auto& [id, work] : streams) {
                all.tasks.insert(all.tasks.end(), work.tasks.begin(), work.tasks.end());
                all.end = std::max(all.end, work.end);
            }
        }
        host_wait(all);
    }
    double elapsedTime(void* a, void* b, DeviceIndex) const override {
        TORCH_CHECK(queryEvent(a) && queryEvent(b), "emulated GPU: device not ready");
        return std::chrono::duration<double, std::milli>(state_of(b).end - state_of(a).end).count();
    }
};
C10_REGISTER_GUARD_IMPL(CUDA, Guard)

// Memory. A device allocation wraps host storage, under an address that faults if the host dereferences it.
struct Block {
    Storage host;
    long bytes;
};
void release(void* context) {
    std::unique_ptr<Block> block(static_cast<Block*>(context));
    allocated -= block->bytes;
}
DataPtr device_pointer(const Storage& host, DeviceIndex device) {
    create_context(device);
    long bytes = host.nbytes();
    peak = std::max<long>(peak, allocated += bytes);
    auto address = reinterpret_cast<uintptr_t>(host.data());
    auto* block = new Block{host, bytes};
    return {reinterpret_cast<void*>(address ? address | UNREADABLE : 0), block, release, Device(kCUDA, device)};
}
Storage allocate_host(size_t bytes) { return Storage(Storage::use_byte_size_t(), bytes, GetCPUAllocator(), true); }
Storage host_storage(const StorageImpl& s) {
    if (auto* own = s.data_ptr().cast_context<Block>(release)) return own->host;
    return Storage(Storage::use_byte_size_t(), s.nbytes(), DataPtr(s.data_ptr().get(), kCPU));  // from native/fake
}
struct DeviceAllocator : Allocator {
    DataPtr allocate(size_t bytes) override { return device_pointer(allocate_host(bytes), current); }
    void copy_data(void*, const void*, size_t) const override { TORCH_CHECK(false, "not emulated"); }
} device_allocator;
auto& pinned = *new std::map<const void*, size_t>;
struct PinnedAllocator : DeviceAllocator {
    DataPtr allocate(size_t bytes) override {
        std::lock_guard guard(lock);
        void* address = aligned_alloc(64, bytes / 64 * 64 + 64);
        pinned[address] = bytes;
        return {address, address,
                [](void* p) {
                    std::lock_guard guard(lock);
                    pinned.erase(p), free(p);
                },
                kCPU};
    }
} pinned_allocator;
bool is_pinned(const void* address) {
    std::lock_guard guard(lock);
    auto next = pinned.upper_bound(address);
    if (next == pinned.begin()) return false;
    auto [start, bytes] = *std::prev(next);
    return address == start || address < static_cast<const char*>(start) + bytes;
}

Tensor view_like(const Tensor& like, Storage storage, DispatchKey key) {
    Tensor result = at::detail::make_tensor<TensorImpl>(std::move(storage), DispatchKeySet(key), like.dtype());
    result.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
    result._set_conj(like.is_conj()), result._set_neg(like.is_neg());
    return result;
}
Tensor host_view(const Tensor& t) {
    return t.defined() && t.is_cuda()
               ? view_like(t, host_storage(*t.storage().unsafeGetStorageImpl()), DispatchKey::CPU)
               : t;
}
Tensor device_view(const Tensor& t, DeviceIndex index) {
    if (!t.defined()) return t;
    Storage on_device(Storage::use_byte_size_t(), t.storage().nbytes(), device_pointer(t.storage(), index),
                      &device_allocator, true);
    return view_like(t, on_device, DispatchKey::CUDA);
}

// Kernels. One boxed fallback runs each operator on host views of its arguments.
IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& change) {
    if (value.isTensor()) return change(value.toTensor());
    if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
    auto list = value.toList().copy();
    for (size_t n = 0; n < list.size(); ++n) list.set(n, map_tensors(list.get(n), change));
    return list;
}
std::vector<Tensor> tensors_of(const Stack& stack) {
    std::vector<Tensor> found;
    for (auto& value : stack) map_tensors(value, [&](auto& t) { return found.push_back(t), t; });
    return found;
}

void kernel(const OperatorHandle& op, Stack* stack) {
    auto& schema = op.schema();
    auto& name = schema.name();
    auto* alias = schema.returns().empty() ? nullptr : schema.returns()[0].alias_info();
    if ((alias && !alias->isWrite()) || name == "aten::set_" || name == "aten::is_set_to")
        return op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);  // metadata only
    Stack arguments = torch::jit::pop(*stack, schema.arguments().size()), call;
    if (name == "aten::record_stream") return;
    DeviceIndex index = -1;
    std::vector<std::pair<Tensor, Tensor>> views;
    for (auto& value : arguments) {
        if (value.isDevice()) index = index_of(value.toDevice());
        call.push_back(value.isDevice() ? IValue(Device(kCPU)) : map_tensors(value, [&](const Tensor& t) {
            if (!t.defined() || (t.is_cpu() && (t.dim() == 0 || value.isOptionalTensorList()))) return t;
            TORCH_CHECK(t.is_cuda() && (index < 0 || index == t.get_device()), name,
                        ": expected all tensors to be on the same device, and one is on ", t.device());
            index = t.get_device();
            for (auto& [on_device, on_host] : views)
                if (on_device.is_same(t)) return on_host;
            return views.emplace_back(t, host_view(t)).second;
        }));
    }
    if (index < 0) index = current;
    bool computes = !name.starts_with("aten::empty") && name != "aten::resize_";
    if (computes) enter_queue(current_stream[index]);
    if (name == "aten::_local_scalar_dense" || name == "aten::equal" || name == "aten::nonzero") {
        host_wait(pending(current_stream[index]));
    } else if (computes) {
        await(pending(current_stream[index]), false);
    }
    Stack results = call;
    op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), &results);
    if (capture && computes)
        capture->push_back([op, call, targets = tensors_of(results)] {
            Stack replayed = call;
            op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), &replayed);
            auto result = tensors_of(replayed);
            for (size_t n = 0; n < result.size(); ++n)
                if (result[n].defined() && !result[n].is_same(targets[n])) targets[n].copy_(result[n]);
        });
    for (auto& [on_device, on_host] : views) {  // an `out` may have been resized
        if (on_device.storage().nbytes() != on_host.storage().nbytes())
            on_device.storage().set_data_ptr_noswap(device_pointer(on_host.storage(), index)),
                on_device.storage().set_nbytes(on_host.storage().nbytes());
        if (on_device.sizes() != on_host.sizes() || on_device.strides() != on_host.strides())
            on_device.unsafeGetTensorImpl()->set_sizes_and_strides(on_host.sizes(), on_host.strides());
    }
    for (auto& value : results)
        stack->push_back(map_tensors(value, [&](const Tensor& t) {
            for (auto& [on_device, on_host] : views)
                if (on_host.is_same(t)) return on_device;
            return device_view(t, index);
        }));
}

Tensor& copy(Tensor& target, const Tensor& source, bool non_blocking) {
    StreamId stream = current_stream[(source.is_cuda() ? source : target).get_device()];
    enter_queue(stream);  // a large copy uses a DMA engine, but HIP may signal its end through the queue
    Tensor to = host_view(target), from = host_view(source);
    bool deferred = non_blocking && target.is_cpu() && is_pinned(target.storage().data());
    if ((target.is_cpu() && !deferred) || (source.is_cpu() && !non_blocking)) host_wait(pending(stream));
    await(pending(stream), source.is_cpu());
    if (capture) capture->push_back([to, from] { to.copy_(from); });
    if (!deferred) return to.copy_(from), target;
    auto task = std::make_shared<Task>();
    task->copy = [value = from.clone(), to = view_like(to, to.storage(), DispatchKey::CPU)] { to.copy_(value); };
    return append(stream, {{task}}), target;
}
}  // namespace

namespace at {
struct CUDAHooks : CUDAHooksInterface {
    CUDAHooks(CUDAHooksArgs) {}
    void init() const override { SetAllocator(kCUDA, &device_allocator); }
    bool isBuilt() const override { return true; }
    bool isAvailable() const override { return true; }
    bool hasCUDA() const override { return true; }
    bool hasPrimaryContext(DeviceIndex) const override { return true; }
    int getNumGPUs() const override { return DEVICES; }
    DeviceIndex deviceCount() const override { return DEVICES; }
    DeviceIndex getCurrentDevice() const override { return current; }
    Device getDeviceFromPtr(void*) const override { return {kCUDA, current}; }
    bool isPinnedPtr(const void* address) const override { return ::is_pinned(address); }
    Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
    Allocator* getCUDADeviceAllocator() const override { return &device_allocator; }
};
REGISTER_CUDA_HOOKS(CUDAHooks)
}  // namespace at

TORCH_LIBRARY_IMPL(_, CUDA, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&kernel>()); }
TORCH_LIBRARY_IMPL(aten, CUDA, m) { m.impl("copy_", &copy); }
TORCH_LIBRARY(emulated_gpu, m) { m.def("host_view(Tensor t) -> Tensor", &host_view); }

extern "C" {
void open_device(long device) { create_context(current = device); }
void set_hardware_queues(long count) { hardware_queues.resize(count); }
long new_stream() { return next_stream++; }
void spin(double seconds) {
    StreamId id = current_stream[current];
    append(id, {{}, pending(id).end + in_ticks(seconds)});
}
long allocated_bytes() { return allocated; }
long peak_bytes() { return peak; }
void reset_peak() { peak = allocated.load(); }
void pin(void* address, long bytes) {
    std::lock_guard guard(lock);
    pinned[address] = bytes;
}
void unpin(void* address) {
    std::lock_guard guard(lock);
    pinned.erase(address);
}
void drain_stream() { await(pending(current_stream[current]), true); }
long get_device() { return current; }
long set_device(long d) { return d < 0 ? -1 : std::exchange(current, d); }
void resize(StorageImpl* storage, long bytes) {
    Storage resized = allocate_host(bytes);
    if (size_t kept = std::min<size_t>(bytes, storage->nbytes()))
        memcpy(resized.mutable_data(), host_storage(*storage).data(), kept);
    storage->set_data_ptr_noswap(device_pointer(resized, storage->device().index()));
    storage->set_nbytes(bytes);
}
long begin_task() {
    std::lock_guard guard(lock);
    long number = next_task++;
    return append(-1, {{collectives[number] = std::make_shared<Task>()}}), pending(-1), number;
}
void end_task(long number) {
    std::lock_guard guard(lock);
    if (auto found = collectives.extract(number)) found.mapped()->done = true;
}
void stream_wait_task(long number) {
    std::lock_guard guard(lock);
    if (collectives.count(number)) stream_wait(current_stream[current], {{collectives[number]}});
}
void occupy_queue(long stream, long number) {
    std::lock_guard guard(lock);
    if (collectives.count(number)) block_queue(stream, {collectives[number]});
}
long current_stream_id() { return current_stream[current]; }
void wait_for_collectives() { await(pending(current_stream[current]), false); }
Graph* capturing() { return capture; }
void begin_capture() { capture = new Graph; }
Graph* end_capture() { return std::exchange(capture, nullptr); }
void capture_call(void (*call)()) { capture->push_back(call); }
void replay(Graph* graph) {
    AutoGradMode off(false);
    for (auto& node : *graph) wait_for_collectives(), node();
}
}
