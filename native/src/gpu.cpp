// The GPU backend, written with CUDA names. scripts/dev/hipify generates native/hip/gpu_hip.cpp from it.
//
// Building needs only the vendor's headers. Driver functions are called through a table that is filled at run time. Its
// members have neutral names, so hipify translates only the second column of each list, which dlsym looks up.
//
// HIP differs in these ways, each handled under USE_ROCM or noted in a comment:
//
//   - Errors are sticky until hipGetLastError, and the next successful call would report them.
//   - Before 7.1, the import takes a pointer to the descriptor instead of its value.
//   - Exporting again after closing the first descriptor returns a dead one. So export once and duplicate it.
//   - An imported descriptor must stay open until access has been set.
//   - cuMemGetAddressRange crashes if an output pointer is null.
//   - A dma-buf of a subrange does not report its offset. So export the whole allocation and compute the offset.
//   - There is no current context. The current device is per thread.
#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdlib>
#include <exception>
#include <functional>
#include <list>
#include <thread>

#include <fcntl.h>

#include <cuda.h>

#include "gpu_names.h"
#include "backend.h"
#include "nccl_abi.h"
#include "vendor.h"

#define SFT_DRIVER(_)                                \
    _(init, cuInit)                                  \
    _(driverVersion, cuDriverGetVersion)             \
    _(deviceCount, cuDeviceGetCount)                 \
    _(deviceGet, cuDeviceGet)                        \
    _(deviceName, cuDeviceGetName)                   \
    _(deviceBytes, cuDeviceTotalMem)                 \
    _(deviceBusId, cuDeviceGetPCIBusId)              \
    _(deviceAttribute, cuDeviceGetAttribute)         \
    _(errorString, cuGetErrorString)                 \
    _(memInfo, cuMemGetInfo)                         \
    _(memGranularity, cuMemGetAllocationGranularity) \
    _(memCreate, cuMemCreate)                        \
    _(memRelease, cuMemRelease)                      \
    _(memExport, cuMemExportToShareableHandle)       \
    _(memImport, cuMemImportFromShareableHandle)     \
    _(memReserve, cuMemAddressReserve)               \
    _(memUnreserve, cuMemAddressFree)                \
    _(memMap, cuMemMap)                              \
    _(memUnmap, cuMemUnmap)                          \
    _(memAccess, cuMemSetAccess)                     \
    _(memRange, cuMemGetAddressRange)                \
    _(copyIn, cuMemcpyHtoD)                          \
    _(copyOut, cuMemcpyDtoH)                         \
    _(streamQuery, cuStreamQuery)                    \
    _(streamDestroy, cuStreamDestroy)                \
    _(streamWait, cuStreamSynchronize)
#define SFT_DRIVER_OPTIONAL(_) _(rangeHandle, cuMemGetHandleForAddressRange)

// hipify mistranslates the setWords function (to one that counts bytes) and the streamCreate function (to a name that
// does not exist), so both are spelled out for each platform.
#ifdef USE_ROCM
#define SFT_PLATFORM(_)                       \
    _(setWords, hipMemsetD32Async)            \
    _(streamCreate, hipStreamCreateWithFlags) \
    _(runtimeVersion, hipRuntimeGetVersion)   \
    _(clearError, hipGetLastError)            \
    _(currentDevice, hipGetDevice)            \
    _(useDevice, hipSetDevice)
#else
#define SFT_PLATFORM(_)                        \
    _(setWords, cuMemsetD32Async)              \
    _(streamCreate, cuStreamCreate)            \
    _(contextRetain, cuDevicePrimaryCtxRetain) \
    _(contextCurrent, cuCtxGetCurrent)         \
    _(contextUse, cuCtxSetCurrent)
#endif

// Two levels, so that the header's macros are expanded first. They add version suffixes such as _v2.
#define SFT_TEXT2(x) #x
#define SFT_TEXT(x) SFT_TEXT2(x)

namespace sft {

namespace {

#ifdef USE_ROCM
constexpr const char* PLATFORM = "rocm";
constexpr const char* DRIVER_STEM = "libamdhip64.so";
constexpr const char* COLLECTIVES_STEM = "librccl.so";
constexpr int MIN_VERSION = 70000000;      // 7.0
constexpr int IMPORT_BY_VALUE = 70100000;  // 7.1
// RCCL 2.27.7 crashes when it frees a communicator whose setup has failed or was aborted halfway.
constexpr bool CAN_FREE_INCOMPLETE = false;
std::vector<std::string> rocm_paths(const std::string& name) {
    const char* root = std::getenv("ROCM_PATH");
    return {name, std::string(root != nullptr && *root != '\0' ? root : "/opt/rocm") + "/lib/" + name};
}
std::vector<std::string> driver_names() { return rocm_paths("libamdhip64.so.7"); }
std::vector<std::string> collectives_names() { return rocm_paths("librccl.so.1"); }
#else
constexpr const char* PLATFORM = "cuda";
constexpr const char* DRIVER_STEM = "libcuda.so";
constexpr const char* COLLECTIVES_STEM = "libnccl.so";
constexpr int MIN_VERSION = 11070;  // the first with cuMemGetHandleForAddressRange
constexpr bool CAN_FREE_INCOMPLETE = true;
std::vector<std::string> driver_names() { return {"libcuda.so.1"}; }
std::vector<std::string> collectives_names() { return {"libnccl.so.2"}; }
#endif

struct Driver {
#define SFT_MEMBER(name, symbol)      \
    decltype(&symbol) name = nullptr; \
    static constexpr const char* name##Text = SFT_TEXT(symbol);
    SFT_DRIVER(SFT_MEMBER) SFT_DRIVER_OPTIONAL(SFT_MEMBER) SFT_PLATFORM(SFT_MEMBER)
#undef SFT_MEMBER
};

struct Collectives {
#define SFT_MEMBER(name, symbol) nccl::name* name = nullptr;
    SFT_NCCL_NEEDED(SFT_MEMBER) SFT_NCCL_OPTIONAL(SFT_MEMBER)
#undef SFT_MEMBER
};

Driver driver;
Collectives collectives;

// Clears HIP's sticky per-thread error. Must follow every failed call.
void clear_error() {
#ifdef USE_ROCM
    (void)driver.clearError();
#endif
}

int status_of(CUresult result) {
    if (result == CUDA_ERROR_OUT_OF_MEMORY) return SFT_NO_MEMORY;
    if (result == CUDA_ERROR_NO_DEVICE) return SFT_ABSENT;
    if (result == CUDA_ERROR_NOT_SUPPORTED) return SFT_UNSUPPORTED;
    return SFT_DRIVER;
}

void check(CUresult result, const char* call) {
    if (result == CUDA_SUCCESS) return;
    clear_error();
    const char* text = nullptr;
    if (driver.errorString(result, &text) != CUDA_SUCCESS || text == nullptr) {
        clear_error();
        text = "unknown error";
    }
    fail(status_of(result), "%s: %s (%d)", call, text, static_cast<int>(result));
}

#define SFT_CALL(name, ...) check(driver.name(__VA_ARGS__), Driver::name##Text)
// Ignores errors. For cleanup paths, which cannot report them.
#define SFT_QUIETLY(name, ...)                                       \
    do {                                                             \
        if (driver.name(__VA_ARGS__) != CUDA_SUCCESS) clear_error(); \
    } while (false)

// Makes a device current for a scope, then restores the previous one, on which torch relies.
class DeviceGuard {
  public:
#ifdef USE_ROCM
    explicit DeviceGuard(int device) {
        SFT_CALL(currentDevice, &previous_);
        if (previous_ == device) return;
        SFT_CALL(useDevice, device);
        changed_ = true;
    }
    ~DeviceGuard() {
        if (changed_) SFT_QUIETLY(useDevice, previous_);
    }

  private:
    int previous_ = 0;
#else
    explicit DeviceGuard(int device) {
        CUdevice handle;
        CUcontext context;
        SFT_CALL(deviceGet, &handle, device);
        SFT_CALL(contextCurrent, &previous_);
        // torch uses the primary context too. It is never released, so retaining it repeatedly is harmless.
        SFT_CALL(contextRetain, &context, handle);
        if (context == previous_) return;
        SFT_CALL(contextUse, context);
        changed_ = true;
    }
    ~DeviceGuard() {
        if (changed_) SFT_QUIETLY(contextUse, previous_);
    }

  private:
    CUcontext previous_ = nullptr;
#endif
    DeviceGuard(const DeviceGuard&) = delete;
    DeviceGuard& operator=(const DeviceGuard&) = delete;
    bool changed_ = false;
};

// --- memory ---

CUmemAllocationProp allocation(int device) {
    CUmemAllocationProp prop;
    std::memset(&prop, 0, sizeof prop);
    prop.type = CU_MEM_ALLOCATION_TYPE_PINNED;
    prop.requestedHandleTypes = CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;
    prop.location.type = CU_MEM_LOCATION_TYPE_DEVICE;
    prop.location.id = device;
#ifndef USE_ROCM
    // CUDA needs the RDMA flag at allocation time. HIP does not.
    int capable = 0;
    SFT_QUIETLY(deviceAttribute, &capable, CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WITH_CUDA_VMM_SUPPORTED, device);
    prop.allocFlags.gpuDirectRDMACapable = capable != 0;
#endif
    return prop;
}

uint64_t granularity_of(int device) {
    CUmemAllocationProp prop = allocation(device);
    size_t granularity = 0;
    SFT_CALL(memGranularity, &granularity, &prop, CU_MEM_ALLOC_GRANULARITY_RECOMMENDED);
    return granularity;
}

uint64_t rounded(uint64_t bytes, int device) {
    uint64_t granularity = std::max<uint64_t>(granularity_of(device), 1);
    return (bytes + granularity - 1) / granularity * granularity;
}

Fd duplicate(int fd, int status) {
    Fd copy(fcntl(fd, F_DUPFD_CLOEXEC, 0));
    if (copy.get() < 0) fail(status, "descriptor %d: %s", fd, std::strerror(errno));
    return copy;
}

CUstream stream_of(uint64_t stream) { return reinterpret_cast<CUstream>(static_cast<uintptr_t>(stream)); }

void wait_for_ending_communicators();

class GpuMemory : public Memory {
  public:
    // Allocates memory and exports it once, because a second export may fail.
    GpuMemory(int device, uint64_t bytes) : device_(device), bytes_(bytes), imported_(false) {
        DeviceGuard guard(device);
        reserved_ = rounded(bytes, device);
        CUmemAllocationProp prop = allocation(device);
        SFT_CALL(memCreate, &handle_, reserved_, &prop, 0);
        has_handle_ = true;
        finish_or_undo([&] {
            int fd = -1;
            SFT_CALL(memExport, &fd, handle_, CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR, 0);
            fd_ = Fd(fd);
            fcntl(fd, F_SETFD, FD_CLOEXEC);
            map();
        });
    }

    // Maps another process's allocation. The descriptor stays open, as setting access and re-exporting need it.
    GpuMemory(int device, uint64_t bytes, Fd fd) : device_(device), bytes_(bytes), imported_(true), fd_(std::move(fd)) {
        DeviceGuard guard(device);
        reserved_ = rounded(bytes, device);
        // A dma-buf reports its size through lseek. For other descriptors, the driver must validate the size.
        off_t size = lseek(fd_.get(), 0, SEEK_END);
        if (size >= 0) lseek(fd_.get(), 0, SEEK_SET);
        if (size > 0 && static_cast<uint64_t>(size) < reserved_)
            fail(SFT_INVALID, "the descriptor has %lld bytes, %llu were requested", static_cast<long long>(size),
                 static_cast<unsigned long long>(bytes));
        int number = fd_.get();
        void* descriptor = reinterpret_cast<void*>(static_cast<uintptr_t>(number));
#ifdef USE_ROCM
        int version = 0;
        SFT_CALL(runtimeVersion, &version);
        if (version < IMPORT_BY_VALUE) descriptor = &number;
#endif
        SFT_CALL(memImport, &handle_, descriptor, CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR);
        has_handle_ = true;
        finish_or_undo([&] { map(); });
    }

    ~GpuMemory() override {
        wait_for_ending_communicators();  // after a close that has timed out, a kernel may still use this memory
        try {
            DeviceGuard guard(device_);
            undo();
        } catch (const Error&) {  // the driver is shutting down and frees the memory itself
        }
    }

    sft_memory_info info() const override {
        return {static_cast<uint64_t>(number_of(address_)), bytes_, reserved_, device_, imported_ ? 1 : 0};
    }
    Fd export_fd() override { return duplicate(fd_.get(), SFT_SYSTEM); }
    void write(uint64_t offset, const void* source, uint64_t bytes) override {
        DeviceGuard guard(device_);
        SFT_CALL(copyIn, at(offset), source, bytes);
    }
    void read(uint64_t offset, void* target, uint64_t bytes) override {
        DeviceGuard guard(device_);
        SFT_CALL(copyOut, target, at(offset), bytes);
    }
    void flag(uint64_t offset, uint32_t value, uint64_t stream) override {
        DeviceGuard guard(device_);
        SFT_CALL(setWords, at(offset), value, 1, stream_of(stream == 1 ? 0 : stream));
        if (stream == 0) SFT_CALL(streamWait, stream_of(stream));
    }

  private:
    // CUdeviceptr is a number in CUDA and a pointer in HIP.
    static uintptr_t number_of(CUdeviceptr address) { return (uintptr_t)address; }  // NOLINT
    CUdeviceptr at(uint64_t offset) const { return (CUdeviceptr)(number_of(address_) + offset); }

    void map() {
        SFT_CALL(memReserve, &address_, reserved_, 0, CUdeviceptr{}, 0);
        has_range_ = true;
        SFT_CALL(memMap, address_, reserved_, 0, handle_, 0);
        is_mapped_ = true;
        CUmemAccessDesc access;
        std::memset(&access, 0, sizeof access);
        access.location.type = CU_MEM_LOCATION_TYPE_DEVICE;
        access.location.id = device_;
        access.flags = CU_MEM_ACCESS_FLAGS_PROT_READWRITE;
        SFT_CALL(memAccess, address_, reserved_, &access, 1);
    }

    template <class F>
    void finish_or_undo(F&& body) {
        try {
            body();
        } catch (...) {
            undo();
            throw;
        }
    }

    void undo() {
        if (is_mapped_) SFT_QUIETLY(memUnmap, address_, reserved_);
        if (has_range_) SFT_QUIETLY(memUnreserve, address_, reserved_);
        if (has_handle_) SFT_QUIETLY(memRelease, handle_);
        is_mapped_ = has_range_ = has_handle_ = false;
    }

    int device_;
    uint64_t bytes_, reserved_ = 0;
    bool imported_;
    Fd fd_;
    CUmemGenericAllocationHandle handle_{};
    CUdeviceptr address_{};
    bool has_handle_ = false, has_range_ = false, is_mapped_ = false;
};

// --- collectives ---

void check_nccl(nccl::Result result, const char* call, nccl::Comm comm) {
    if (result == nccl::SUCCESS || result == nccl::IN_PROGRESS) return;
    const char* detail = collectives.GetLastError != nullptr ? collectives.GetLastError(comm) : "";
    fail(result == nccl::REMOTE_ERROR ? SFT_REMOTE : SFT_COLLECTIVE, "%s: %s (%d) %s", call,
         collectives.GetErrorString(result), static_cast<int>(result), detail != nullptr ? detail : "");
}

#define SFT_NCCL(name, comm, ...) check_nccl(collectives.name(__VA_ARGS__), "nccl " #name, comm)

using Clock = std::chrono::steady_clock;

Clock::time_point after(int milliseconds) { return Clock::now() + std::chrono::milliseconds(milliseconds); }

// Returns the error that `body` throws, if any. For threads that have no caller to throw to.
template <class F>
std::exception_ptr error_of(F&& body) {
    try {
        body();
        return nullptr;
    } catch (const Error&) {
        return std::current_exception();
    } catch (const std::exception&) {
        return std::current_exception();
    }
}

class GpuCommunicator;

// The communicators that have not ended, including those whose handle is closed.
class Registry {
  public:
    void add(const std::shared_ptr<GpuCommunicator>& communicator) {
        std::lock_guard<std::mutex> lock(mutex_);
        if (owner_.exchange(getpid()) != getpid()) entries_.clear();
        entries_.remove_if([](const auto& entry) { return entry.expired(); });
        entries_.push_back(communicator);
    }
    std::vector<std::shared_ptr<GpuCommunicator>> all() {
        std::vector<std::shared_ptr<GpuCommunicator>> found;
        if (owner_ != getpid()) return found;  // a forked child has none of their threads
        std::lock_guard<std::mutex> lock(mutex_);
        for (const auto& entry : entries_)
            if (auto communicator = entry.lock()) found.push_back(communicator);
        return found;
    }

  private:
    std::mutex mutex_;
    std::atomic<pid_t> owner_{0};
    std::list<std::weak_ptr<GpuCommunicator>> entries_;
};

Registry& registry = *new Registry;

// RCCL 2.27 ignores `blocking = 0`: its calls return only when the peers have done their part. So a worker thread makes
// the calls that set up, split, shrink and close, and another thread aborts. Callers only wait for these threads.
//
// Collectives are launched by the caller's thread. Otherwise they would lose their order with the caller's other
// kernels, and ranks that launch the collectives of two groups in different orders can deadlock.
class GpuCommunicator : public Communicator, public std::enable_shared_from_this<GpuCommunicator> {
  public:
    // After a split, only NCCL knows the rank and the size. Pass rank -1.
    static std::shared_ptr<GpuCommunicator> start(int device, int rank, int ranks) {
        std::shared_ptr<GpuCommunicator> self(new GpuCommunicator(device, rank, ranks));
        registry.add(self);
        std::thread([self] { self->work(); }).detach();
        return self;
    }

    void join(const nccl::UniqueId& id) {
        Lock lock(mutex_);
        post([this, id] {
            call([&] {
                nccl::Result result = collectives.InitRankConfig(&comm_, ranks_, id, rank_, &config_);
                complete_ = result == nccl::SUCCESS;
                check_nccl(result, "nccl InitRankConfig", nullptr);
            });
            finish_set_up();
        });
    }

    int rank_count() const override { return ranks_; }

    int state() override {
        if (worker_is_busy()) return SFT_IN_PROGRESS;
        CallLock calling(call_mutex_, POLL_INTERVAL);
        if (!calling || nccl_is_busy()) return SFT_IN_PROGRESS;
        DeviceGuard guard(device_);
        CUresult query = driver.streamQuery(last_);
        if (query == CUDA_ERROR_NOT_READY) {
            clear_error();
            return SFT_IN_PROGRESS;
        }
        check(query, Driver::streamQueryText);
        require_alive();  // an aborted kernel also leaves its stream idle
        return SFT_OK;
    }

    int wait(int milliseconds) override {
        auto end = after(milliseconds);
        for (auto pause = FIRST_POLL_INTERVAL;; pause = std::min(pause * 2, POLL_INTERVAL)) {
            if (state() == SFT_OK) return SFT_OK;
            if (Clock::now() >= end) fail(SFT_TIMEOUT, "the operation timed out after %d ms", milliseconds);
            std::this_thread::sleep_for(pause);
        }
    }

    void all_reduce(const void* send, void* receive, uint64_t count, int type, int reduction,
                    uint64_t stream) override {
        launch([&] { SFT_NCCL(AllReduce, comm_, send, receive, count, type, reduction, comm_, use_stream(stream)); });
    }

    void broadcast(void* buffer, uint64_t count, int type, int root, uint64_t stream) override {
        launch([&] { SFT_NCCL(Broadcast, comm_, buffer, buffer, count, type, root, comm_, use_stream(stream)); });
    }

    std::shared_ptr<Communicator> split(int color, int key) override {
        if (collectives.Split == nullptr) fail(SFT_UNSUPPORTED, "this NCCL or RCCL has no ncclCommSplit");
        Lock lock(mutex_);
        require_set_up();
        auto child = color < 0 ? nullptr : start(device_, -1, 1);
        int group = color < 0 ? nccl::SPLIT_NO_COLOR : color;
        post([this, child, group, key] {
            derive(child, [&](nccl::Comm* created) {
                settle();
                call([&] { SFT_NCCL(Split, comm_, comm_, group, key, created, &config_); });
            });
        });
        return child;
    }

    std::shared_ptr<Communicator> shrink(const std::vector<int>& excluded) override {
        if (collectives.Shrink == nullptr) fail(SFT_UNSUPPORTED, "this NCCL or RCCL has no ncclCommShrink");
        if (std::binary_search(excluded.begin(), excluded.end(), rank_.load()))
            fail(SFT_INVALID, "rank %d excludes itself", rank_.load());
        Lock lock(mutex_);
        require_set_up();
        auto count = static_cast<int>(excluded.size());
        auto below = std::lower_bound(excluded.begin(), excluded.end(), rank_.load()) - excluded.begin();
        auto child = start(device_, rank_ - static_cast<int>(below), ranks_ - count);
        post([this, child, ranks = excluded, count]() mutable {
            derive(child, [&](nccl::Comm* created) {
                call([&] {
                    SFT_NCCL(Shrink, comm_, comm_, ranks.data(), count, created, &config_, nccl::SHRINK_ABORT);
                });
            });
        });
        return child;
    }

    void abort(int milliseconds) override {
        Lock lock(mutex_);
        begin_abort();
        // An unfinished setup has no kernels and no buffers, so the process can go on beside it.
        if (!wait_for_end(lock, after(milliseconds)) && set_up_)
            fail(SFT_TIMEOUT, "NCCL or RCCL has not aborted within %d ms; if it hangs, this process must exit",
                 milliseconds);
        if (end_error_) std::rethrow_exception(std::exchange(end_error_, nullptr));
    }

    int close(int milliseconds) override {
        auto end = after(milliseconds);
        bool finished = !error_of([&] { wait(milliseconds); });
        Lock lock(mutex_);
        if (finished && !ending_) {
            post([this] { leave(); });
            wait_for_end(lock, end);
        }
        begin_abort();
        if (!wait_for_end(lock, end)) return SFT_IN_PROGRESS;
        if (end_error_) std::rethrow_exception(end_error_);
        return SFT_OK;
    }

    void abort_if_connecting() {
        Lock lock(mutex_);
        if (!tasks_.empty()) begin_abort();
    }

    void wait_if_ending() {
        Lock lock(mutex_);
        if (ending_) wait_for_end(lock, ending_since_ + END_TIMEOUT);
    }

  private:
    using Lock = std::unique_lock<std::mutex>;
    using CallLock = std::unique_lock<std::timed_mutex>;

    static constexpr auto FIRST_POLL_INTERVAL = std::chrono::microseconds(20);
    static constexpr auto POLL_INTERVAL = std::chrono::microseconds(1000);
    static constexpr auto BLOCKED_AFTER = std::chrono::milliseconds(100);
    static constexpr auto END_TIMEOUT = std::chrono::seconds(5);
    static constexpr auto BUSY_TIMEOUT = std::chrono::seconds(10);

    GpuCommunicator(int device, int rank, int ranks) : device_(device), rank_(rank), ranks_(ranks) {}

    // --- with mutex_ held ---

    void post(std::function<void()> task) {
        tasks_.push_back(std::move(task));
        changed_.notify_all();
    }

    void require_set_up() {
        require_alive();
        if (set_up_) return;
        if (error_) std::rethrow_exception(error_);
        fail(SFT_INVALID, "the communicator is still being set up: wait for it first");
    }

    // Returns true for the one caller that must end the communicator.
    bool begin_end() {
        if (ending_.exchange(true)) return false;
        ending_since_ = Clock::now();
        return true;
    }

    void begin_abort() {
        if (!begin_end()) return;
        std::thread([self = shared_from_this()] { self->end_with([&] { self->abort_in_nccl(); }); }).detach();
    }

    bool wait_for_end(Lock& lock, Clock::time_point end) {
        return changed_.wait_until(lock, end, [&] { return ended_; });
    }

    // --- with call_mutex_ held ---

    // In non-blocking mode, NCCL rejects a call until it is done with the previous one.
    bool nccl_is_busy() {
        require_alive();
        nccl::Result result = nccl::SUCCESS;
        SFT_NCCL(GetAsyncError, comm_, comm_, &result);
        check_nccl(result, "asynchronous error", comm_);
        return result == nccl::IN_PROGRESS;
    }

    // Operations run in call order even across streams, so only the last stream needs to be queried.
    nccl::Stream use_stream(uint64_t stream) {
        last_ = stream == 0 ? stream_ : stream_of(stream);
        return last_;
    }

    template <class F>
    void call_locked(F&& body) {
        require_alive();
        DeviceGuard guard(device_);
        auto error = error_of(body);
        require_alive();  // an interrupted call fails with an internal error
        if (error) std::rethrow_exception(error);
    }

    // --- in the caller's thread ---

    void require_alive() {
        if (ending_) fail(SFT_ABORTED, "the communicator was aborted or closed");
    }

    // Throws the error of an earlier task.
    bool worker_is_busy() {
        Lock lock(mutex_);
        require_alive();
        if (error_) std::rethrow_exception(error_);
        return !set_up_ || !tasks_.empty();
    }

    template <class F>
    void launch(F&& collective) {
        {
            Lock lock(mutex_);
            require_set_up();
        }
        for (auto end = Clock::now() + BUSY_TIMEOUT;; std::this_thread::sleep_for(FIRST_POLL_INTERVAL)) {
            bool is_next = !worker_is_busy();
            CallLock calling(call_mutex_, BLOCKED_AFTER);
            if (!calling) {
                end = Clock::now() + BUSY_TIMEOUT;  // a split may wait for a healthy peer for any time
            } else if (is_next && !nccl_is_busy()) {
                return call_locked(collective);
            } else if (Clock::now() > end) {
                fail(SFT_TIMEOUT, "NCCL or RCCL is still busy with the previous call");
            }
        }
    }

    // --- in the worker ---

    // The thread stays until the end, because some releases keep a non-blocking call's state in thread-local storage.
    void work() {
        Lock lock(mutex_);
        for (;;) {
            changed_.wait(lock, [&] { return ended_ || !tasks_.empty(); });
            if (tasks_.empty()) return;
            auto& task = tasks_.front();
            lock.unlock();
            auto error = error_of(task);
            lock.lock();
            if (!error_) error_ = error;
            tasks_.pop_front();
        }
    }

    template <class F>
    void call(F&& body) {
        CallLock calling(call_mutex_);
        call_locked(body);
    }

    // Waits until NCCL is done with the last call.
    void settle() {
        for (;; std::this_thread::sleep_for(POLL_INTERVAL)) {
            CallLock calling(call_mutex_);
            if (!nccl_is_busy()) return;
        }
    }

    void finish_set_up() {
        settle();
        call([&] {
            complete_ = true;
            CUstream stream = nullptr;
            SFT_CALL(streamCreate, &stream, CU_STREAM_NON_BLOCKING);
            stream_ = last_ = stream;
            if (rank_ >= 0) return;
            int rank = 0, ranks = 0;
            SFT_NCCL(UserRank, comm_, comm_, &rank);
            SFT_NCCL(Count, comm_, comm_, &ranks);
            rank_ = rank;
            ranks_ = ranks;
        });
        Lock lock(mutex_);
        set_up_ = true;
    }

    // Runs a split or a shrink, and gives the result to `child`, which is null for a rank that joins no group.
    template <class F>
    void derive(const std::shared_ptr<GpuCommunicator>& child, F&& create) {
        nccl::Comm created = nullptr;
        auto error = error_of([&] {
            nccl::Comm* slot = nullptr;
            call([&] { slot = &unfinished_children_.emplace_back(nullptr); });
            create(slot);
            settle();
            call([&] {
                created = *slot;
                unfinished_children_.pop_back();
            });
            if (child && created == nullptr) fail(SFT_COLLECTIVE, "the split or shrink returned no communicator");
        });
        bool adopted = child && child->adopt(created, error);
        if (!adopted && created != nullptr) {
            DeviceGuard guard(device_);
            collectives.Abort(created);
        }
        if (error) std::rethrow_exception(error);
    }

    // Called by the parent's worker. Returns false if this communicator was aborted meanwhile.
    bool adopt(nccl::Comm created, std::exception_ptr error) {
        Lock lock(mutex_);
        if (ending_) return false;
        comm_ = created;
        complete_ = !error;
        error_ = error;
        if (!error) post([this] { finish_set_up(); });
        return true;
    }

    void leave() {
        auto error = error_of([&] {
            call([&] { SFT_NCCL(Finalize, comm_, comm_); });
            settle();
        });
        Lock lock(mutex_);
        if (error) begin_abort();
        if (!begin_end()) return;
        lock.unlock();
        end_with([&] {
            CallLock calling(call_mutex_);
            SFT_NCCL(Destroy, nullptr, comm_);
        });
    }

    // --- in the thread that ends the communicator ---

    template <class F>
    void end_with(F&& release) {
        std::exception_ptr error;
        // If the guard fails, the device is gone, and there is nothing to release.
        error_of([&] {
            DeviceGuard guard(device_);
            error = error_of(release);
            CallLock calling(call_mutex_);
            // After the parent, whose abort writes to the abort flag of such a child.
            for (nccl::Comm child : unfinished_children_)
                if (child != nullptr) abort_incomplete(child);
            if (stream_ != nullptr) SFT_QUIETLY(streamDestroy, stream_);
        });
        Lock lock(mutex_);
        end_error_ = error;
        ended_ = true;
        changed_.notify_all();
    }

    void abort_in_nccl() {
        CallLock calling(call_mutex_, std::defer_lock);
        for (;;) {
            // The setup stores the handle before it waits for the peers.
            bool has_handle = __atomic_load_n(&comm_, __ATOMIC_ACQUIRE) != nullptr;
            if (calling.try_lock_for(BLOCKED_AFTER)) break;
            if (has_handle) return interrupt(calling);
        }
        if (complete_) {
            SFT_NCCL(Abort, nullptr, comm_);
        } else if (comm_ != nullptr) {
            abort_incomplete(comm_);
        }
    }

    // In a group that never ends, the abort stops the communicator's threads and frees nothing. Groups are per thread.
    static void abort_incomplete(nccl::Comm comm) {
        if (!CAN_FREE_INCOMPLETE) collectives.GroupStart();
        collectives.Abort(comm);
    }

    // Aborts while another thread is blocked in NCCL. A plain abort would free the communicator under that thread.
    // Within a group, it only sets the flag that makes the call return, and the end of the group does the freeing.
    void interrupt(CallLock& calling) {
        check_nccl(collectives.GroupStart(), "nccl GroupStart", nullptr);
        nccl::Result result = collectives.Abort(comm_);
        calling.lock();
        if (complete_ || CAN_FREE_INCOMPLETE) check_nccl(collectives.GroupEnd(), "nccl GroupEnd", nullptr);
        check_nccl(result, "nccl Abort", nullptr);
    }

    const int device_;
    std::atomic<int> rank_, ranks_;
    std::atomic<bool> ending_{false};  // from now on, only the thread that ends the communicator starts calls

    std::mutex mutex_;  // never held during a call into NCCL or the driver
    std::condition_variable changed_;
    std::list<std::function<void()>> tasks_;  // the first one is running
    bool set_up_ = false, ended_ = false;
    Clock::time_point ending_since_;
    std::exception_ptr error_, end_error_;

    std::timed_mutex call_mutex_;  // held during those calls
    nccl::Comm comm_ = nullptr;
    bool complete_ = false;  // NCCL has finished the setup of comm_
    nccl::Config config_;
    std::list<nccl::Comm> unfinished_children_;  // NCCL may write these after its call has returned
    CUstream stream_ = nullptr, last_ = nullptr;
};

void wait_for_ending_communicators() {
    for (const auto& communicator : registry.all()) communicator->wait_if_ending();
}

// A thread that is inside the vendor's libraries while their destructors run can crash the process.
void stop_threads_at_exit() {
    for (const auto& communicator : registry.all()) error_of([&] { communicator->abort_if_connecting(); });
    wait_for_ending_communicators();
}

// --- the backend ---

class GpuBackend : public Backend {
  public:
    const char* platform() const override { return PLATFORM; }

    void open() override {
        std::lock_guard<std::mutex> lock(mutex_);
        if (!driver_ready_) open_driver();
        if (!collectives_ready_) open_collectives();
    }

    uint32_t features() override {
        require_open();
        uint32_t flags = SFT_FEATURE_MEMORY;
        if (driver.rangeHandle != nullptr) flags |= SFT_FEATURE_DMABUF;
        if (!collectives_ready_) return flags;
        flags |= SFT_FEATURE_COLLECTIVES;
        if (collectives.Split != nullptr) flags |= SFT_FEATURE_SPLIT;
        if (collectives.Shrink != nullptr) flags |= SFT_FEATURE_SHRINK;
        return flags;
    }

    void versions(int& driver_version, int& collectives_version) override {
        require_open();
        driver_version = version_;
        collectives_version = 0;
        if (collectives_ready_) SFT_NCCL(GetVersion, nullptr, &collectives_version);
    }

    std::string describe() override {
        std::lock_guard<std::mutex> lock(mutex_);
        return line("driver", driver_, driver_ready_) + line("collectives", collectives_, collectives_ready_);
    }

    int device_count() override {
        require_open();
        int count = 0;
        SFT_CALL(deviceCount, &count);
        return count;
    }

    sft_device_info device(int device) override {
        sft_device_info info{};
        CUdevice handle;
        size_t bytes = 0;
        int supported = 0;
        SFT_CALL(deviceGet, &handle, device);
        SFT_CALL(deviceName, info.name, static_cast<int>(sizeof info.name), handle);
        SFT_CALL(deviceBytes, &bytes, handle);
        SFT_CALL(deviceBusId, info.bus_id, static_cast<int>(sizeof info.bus_id), handle);
        SFT_CALL(deviceAttribute, &supported, CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED, handle);
        info.bytes = bytes;
        if (supported == 0) return info;
        info.features = SFT_FEATURE_MEMORY;
        info.granularity = granularity_of(device);
        if (dmabuf_supported(handle)) info.features |= SFT_FEATURE_DMABUF;
        return info;
    }

    void device_free(int device, uint64_t& free_bytes, uint64_t& bytes) override {
        DeviceGuard guard(device);
        size_t free_now = 0, all = 0;
        SFT_CALL(memInfo, &free_now, &all);
        free_bytes = free_now;
        bytes = all;
    }

    std::shared_ptr<Memory> create(int device, uint64_t bytes, uint32_t) override {
        require_memory(device);
        return std::make_shared<GpuMemory>(device, bytes);
    }

    std::shared_ptr<Memory> import(int device, int fd, uint64_t bytes) override {
        require_memory(device);
        return std::make_shared<GpuMemory>(device, bytes, duplicate(fd, SFT_INVALID));
    }

    Fd dmabuf(int device, uint64_t address, uint64_t bytes, uint64_t& offset, uint64_t& total) override {
        if (driver.rangeHandle == nullptr) fail(SFT_UNSUPPORTED, "this driver cannot export dma-bufs");
        DeviceGuard guard(device);
        CUdeviceptr base{};
        size_t size = 0;
        SFT_CALL(memRange, &base, &size, (CUdeviceptr)(uintptr_t)address);
        uint64_t start = (uintptr_t)base;
        if (bytes > size || address - start > size - bytes)
            fail(SFT_INVALID, "the range of %llu bytes extends beyond the allocation",
                 static_cast<unsigned long long>(bytes));
        int fd = -1;
        SFT_CALL(rangeHandle, &fd, base, size, CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD, 0);
        fcntl(fd, F_SETFD, FD_CLOEXEC);
        offset = address - start;
        total = size;
        return Fd(fd);
    }

    void unique_id(uint8_t* id) override {
        require_collectives();
        nccl::UniqueId created;
        SFT_NCCL(GetUniqueId, nullptr, &created);
        std::memcpy(id, created.bytes, sizeof created.bytes);
    }

    std::shared_ptr<Communicator> join(int device, const uint8_t* id, int rank, int ranks) override {
        require_collectives();
        [[maybe_unused]] static int registered = std::atexit(stop_threads_at_exit);
        nccl::UniqueId unique;
        std::memcpy(unique.bytes, id, sizeof unique.bytes);
        auto communicator = GpuCommunicator::start(device, rank, ranks);
        communicator->join(unique);
        return communicator;
    }

  private:
    void require_open() {
        if (!driver_ready_) fail(SFT_ABSENT, "the GPU driver is not loaded: %s", driver_.reason.c_str());
    }
    void require_collectives() {
        require_open();
        if (!collectives_ready_) fail(SFT_UNSUPPORTED, "no collectives: %s", collectives_.reason.c_str());
    }
    void require_memory(int device) {
        CUdevice handle;
        int supported = 0;
        SFT_CALL(deviceGet, &handle, device);
        SFT_CALL(deviceAttribute, &supported, CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED, handle);
        if (supported == 0) fail(SFT_UNSUPPORTED, "device %d has no virtual memory management", device);
    }
    bool dmabuf_supported(CUdevice handle) {
        if (driver.rangeHandle == nullptr) return false;
#ifdef USE_ROCM
        (void)handle;  // HIP has no attribute for it
        return true;
#else
        int supported = 0;
        SFT_CALL(deviceAttribute, &supported, CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED, handle);
        return supported != 0;
#endif
    }

    void open_driver() {
        driver_ = open_vendor(DRIVER_STEM, driver_names());
        if (driver_.handle == nullptr) fail(SFT_ABSENT, "%s", driver_.reason.c_str());
        std::string missing;
        // clang-format off
#define SFT_FILL(name, symbol) \
    driver.name = reinterpret_cast<decltype(driver.name)>(symbol_of(driver_, Driver::name##Text));
        SFT_DRIVER(SFT_FILL) SFT_PLATFORM(SFT_FILL) SFT_DRIVER_OPTIONAL(SFT_FILL)
#undef SFT_FILL
#define SFT_MISSING(name, symbol) \
    if (driver.name == nullptr) missing += std::string(" ") + Driver::name##Text;
        SFT_DRIVER(SFT_MISSING) SFT_PLATFORM(SFT_MISSING)
#undef SFT_MISSING
            // clang-format on
            fail_if(!missing.empty(), SFT_ABSENT, driver_.path + " lacks" + missing);
        // Check the version before init, because HIP reports it even without a device.
#ifdef USE_ROCM
        SFT_CALL(runtimeVersion, &version_);
#else
        SFT_CALL(driverVersion, &version_);
#endif
        fail_if(version_ < MIN_VERSION, SFT_UNSUPPORTED,
                driver_.path + " has version " + std::to_string(version_) + ", but " + std::to_string(MIN_VERSION) +
                    " or newer is required");
        try {
            SFT_CALL(init, 0);
        } catch (const Error& error) {
            driver_.reason = error.text;
            throw;
        }
        driver_ready_ = true;
    }

    void fail_if(bool condition, int status, const std::string& reason) {
        if (!condition) return;
        driver_.reason = reason;
        fail(status, "%s", reason.c_str());
    }

    // A missing NCCL or RCCL is not an error: memory and probes work without it.
    void open_collectives() {
        collectives_ = open_vendor(COLLECTIVES_STEM, collectives_names());
        if (collectives_.handle == nullptr) return;
        std::string missing;
        // clang-format off
#define SFT_FILL(name, symbol) \
    collectives.name = reinterpret_cast<nccl::name*>(symbol_of(collectives_, SFT_TEXT(symbol)));
        SFT_NCCL_NEEDED(SFT_FILL) SFT_NCCL_OPTIONAL(SFT_FILL)
#undef SFT_FILL
#define SFT_MISSING(name, symbol) \
    if (collectives.name == nullptr) missing += " " SFT_TEXT(symbol);
        SFT_NCCL_NEEDED(SFT_MISSING)
#undef SFT_MISSING
            // clang-format on
            collectives_ready_ = missing.empty();
        if (!collectives_ready_) collectives_.reason = collectives_.path + " lacks" + missing;
    }

    static std::string line(const char* part, const Vendor& vendor, bool ready) {
        std::string text = std::string(part) + ": ";
        if (!ready) return text + "absent: " + (vendor.reason.empty() ? "not loaded yet" : vendor.reason) + "\n";
        return text + vendor.path + (vendor.adopted ? " (already loaded by the process)\n" : "\n");
    }

    std::mutex mutex_;
    Vendor driver_, collectives_;
    bool driver_ready_ = false, collectives_ready_ = false;
    int version_ = 0;
};

}  // namespace

Backend& backend() {
    static auto& instance = *new GpuBackend;
    return instance;
}

}  // namespace sft
