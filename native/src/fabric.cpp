// One-sided writes into another process's memory through libfabric, which is loaded at run time.
//
// Each port is an endpoint with its own domain, completion queue and registered memory. Closing it cancels all
// transfers, so none can touch memory that has been reused. One lock serializes all calls, so providers need not be
// thread-safe. Any waiting thread polls the completion queue on behalf of all.
#include <algorithm>
#include <atomic>
#include <chrono>
#include <deque>
#include <future>
#include <list>
#include <map>
#include <sstream>
#include <thread>
#include <vector>

#include <poll.h>
#include <signal.h>
#include <sys/random.h>

#include "fabric_abi.h"
#include "guard.h"
#include "slurm_ft_fabric.h"
#include "vendor.h"

namespace sft {

namespace {

using Clock = std::chrono::steady_clock;

struct Api {
#define SFT_MEMBER(name, symbol) fi::name* name = nullptr;
    SFT_FABRIC(SFT_MEMBER)
#undef SFT_MEMBER
};

const Api& api() {
    static std::mutex mutex;
    static Api found;
    static bool ready = false;
    std::lock_guard<std::mutex> lock(mutex);
    if (ready) return found;
    Vendor vendor = open_vendor("libfabric.so", {"libfabric.so.1"});
    if (vendor.handle == nullptr) fail(SFT_ABSENT, "cannot load libfabric: %s", vendor.reason.c_str());
    std::string missing;
#define SFT_FILL(name, symbol)                                                       \
    found.name = reinterpret_cast<decltype(found.name)>(symbol_of(vendor, #symbol)); \
    if (found.name == nullptr) missing += " " #symbol;
    SFT_FABRIC(SFT_FILL)
#undef SFT_FILL
    if (!missing.empty()) fail(SFT_UNSUPPORTED, "%s lacks%s", vendor.path.c_str(), missing.c_str());
    ready = true;
    return found;
}

void check(ssize_t result, const char* what, const std::string& provider) {
    if (result >= 0) return;
    auto error = static_cast<int>(-result);
    fail(error == ENOMEM ? SFT_NO_MEMORY : SFT_SYSTEM, "%s: %s: %s", provider.c_str(), what, api().StrError(error));
}

using InfoPtr = std::unique_ptr<fi::Info, void (*)(fi::Info*)>;

// Returns the matching providers, best first, or null if there are none.
InfoPtr query_providers(const std::string& provider, const char* node, bool gpu, int mr_mode) {
    InfoPtr hints(api().DupInfo(nullptr), api().FreeInfo);
    if (!hints) fail(SFT_NO_MEMORY, "out of memory");
    hints->caps = fi::RMA | fi::WRITE | fi::REMOTE_WRITE | (gpu ? fi::HMEM : 0);
    hints->mode = fi::CONTEXT | fi::CONTEXT2;
    hints->ep_attr->type = fi::EP_RDM;
    hints->domain_attr->threading = fi::THREAD_DOMAIN;
    hints->domain_attr->mr_mode = mr_mode | (gpu ? fi::MR_HMEM : 0);
    if (provider.empty())
        hints->caps |= fi::REMOTE_COMM;
    else
        hints->fabric_attr->prov_name = strdup(provider.c_str());
    fi::Info* found = nullptr;
    int result = api().GetInfo(fi::VERSION, node, nullptr, node != nullptr ? fi::SOURCE : 0, hints.get(), &found);
    // A node without RDMA at that address is no error, whichever code the provider has for it.
    if (node == nullptr && result != -ENODATA) check(result, "fi_getinfo", provider.empty() ? "libfabric" : provider);
    return {found, api().FreeInfo};
}

// The rules for memory that a port can follow. verbs and efa need VIRT_ADDR, cxi needs ENDPOINT, and all need
// ALLOCATED.
constexpr int OWN_KEYS = fi::MR_LOCAL | fi::MR_VIRT_ADDR | fi::MR_ALLOCATED | fi::MR_ENDPOINT;
constexpr int ANY_KEYS = OWN_KEYS | fi::MR_PROV_KEY;

// Lower is better.
int provider_rank(const std::string& name) {
    if (name == "cxi" || name == "efa") return 0;  // a verbs card beside these serves the front-end network
    if (name == "verbs;ofi_rxm") return 1;
    if (name.find("ofi_rxd") != std::string::npos) return 3;  // imitates writes with datagrams
    return 2;
}

// Returns the full name of the best provider. It accepts any keys and host memory, or it might not be offered RDMA.
std::string choose_provider(const std::string& requested) {
    InfoPtr found = query_providers(requested, nullptr, false, ANY_KEYS);
    if (!found && requested.empty()) fail(SFT_ABSENT, "libfabric has no provider that can reach other nodes");
    if (!found)
        fail(SFT_ABSENT, "libfabric has no provider %s here that can write into a peer's memory", requested.c_str());
    std::string best = found->fabric_attr->prov_name;
    for (const fi::Info* info = found.get(); info != nullptr; info = info->next) {
        if (provider_rank(info->fabric_attr->prov_name) < provider_rank(best)) best = info->fabric_attr->prov_name;
    }
    return best;
}

// Returns a provider's entries, one or more per card, that all have the same address format.
std::vector<InfoPtr> entries_of(const std::string& provider, const char* node, bool gpu, int mr_mode) {
    InfoPtr found = query_providers(provider, node, gpu, mr_mode);
    std::map<uint32_t, std::vector<InfoPtr>> by_format;
    for (const fi::Info* info = found.get(); info != nullptr; info = info->next) {
        if (provider != info->fabric_attr->prov_name) continue;
        // With efa-direct, the target of a write must know the writer's address beforehand.
        if (info->fabric_attr->name != nullptr && std::string(info->fabric_attr->name) == "efa-direct") continue;
        by_format[info->addr_format].emplace_back(api().DupInfo(info), api().FreeInfo);
        if (!by_format[info->addr_format].back()) fail(SFT_NO_MEMORY, "out of memory");
    }
    if (by_format.empty()) return {};
    // IPv4 sorts before IPv6, of which even an unused card has a link-local address.
    return std::move(by_format.begin()->second);
}

// Returns the provider's entry for the first card in `source` that it serves, or else for the node's address, or else
// its first.
InfoPtr choose_entry(const std::string& provider, const std::string& source, bool gpu) {
    std::string node = source.substr(0, source.find(' '));
    // Our random keys are harder to guess than a provider's, but verbs and efa do not take them.
    int mode = query_providers(provider, nullptr, gpu, OWN_KEYS) ? OWN_KEYS : ANY_KEYS;
    std::vector<InfoPtr> entries = entries_of(provider, nullptr, gpu, mode);
    if (entries.empty()) fail(SFT_ABSENT, "%s cannot register %s memory here", provider.c_str(), gpu ? "GPU" : "host");

    std::istringstream cards(source.substr(node.size()));
    for (std::string card; cards >> card;) {
        for (InfoPtr& entry : entries) {
            const char* domain = entry->domain_attr->name;  // EFA appends "-rdm"
            if (domain != nullptr && (domain == card || domain == card + "-rdm")) return std::move(entry);
        }
    }
    bool by_ip = entries[0]->addr_format >= fi::SOCKADDR && entries[0]->addr_format <= fi::SOCKADDR_IN6;
    if (by_ip && !node.empty()) {
        std::vector<InfoPtr> bound = entries_of(provider, node.c_str(), gpu, mode);
        if (!bound.empty()) return std::move(bound[0]);
    }
    return std::move(entries[0]);
}

uint64_t random_key(size_t bytes) {
    uint64_t key = 0;
    if (getrandom(&key, std::min(bytes, sizeof key), 0) < 0) fail_system(errno, "getrandom");
    return key;
}

// The segments of one write call. Each has a context with scratch space for the provider.
struct Write {
    struct Context {
        uint64_t scratch[8];
        Write* write;
    };
    std::deque<Context> contexts;
    size_t pending = 0;
    int error = 0;
};

// Restores the program's signal handlers. Some dependencies of libfabric replace them, including SIGTERM's.
class SignalGuard {
  public:
    SignalGuard() {
        for (int number = 1; number < NSIG; ++number) sigaction(number, nullptr, &before_[number]);
    }
    ~SignalGuard() {
        for (int number = 1; number < NSIG; ++number) {
            struct sigaction now{};
            if (sigaction(number, nullptr, &now) == 0 && now.sa_handler != before_[number].sa_handler)
                sigaction(number, &before_[number], nullptr);
        }
    }

  private:
    struct sigaction before_[NSIG]{};
};

class Port {
  public:
    Port(const std::string& provider, const std::string& node, bool gpu)
        : info_(choose_entry(choose_provider(provider), node, gpu)) {
        try {
            open();
        } catch (...) {
            close();
            throw;
        }
    }
    ~Port() { close(); }

    std::string provider() const { return info_->fabric_attr->prov_name; }
    const std::vector<uint8_t>& address() const { return address_; }

    sft_fabric_remote expose(uint64_t address, uint64_t bytes, int kind, int device) {
        std::lock_guard<std::mutex> lock(mutex_);
        fi::Region* region = register_memory(address, bytes, kind, device, fi::REMOTE_WRITE);
        if (!progress_thread_.joinable()) progress_thread_ = std::thread([this] { progress_loop(); });
        return {(info_->domain_attr->mr_mode & fi::MR_VIRT_ADDR) != 0 ? address : 0, region->key};
    }

    void lend(uint64_t address, uint64_t bytes, int kind, int device) {
        std::lock_guard<std::mutex> lock(mutex_);
        sources_[address] = {bytes, register_memory(address, bytes, kind, device, fi::WRITE)};
    }

    uint64_t connect(const uint8_t* address) {
        std::lock_guard<std::mutex> lock(mutex_);
        require_open();
        uint64_t peer = 0;
        int result = peers_->ops->insert(peers_, address, 1, &peer, 0, nullptr);
        if (result != 1) fail(SFT_REMOTE, "%s: the peer's address is invalid", provider().c_str());
        return peer;
    }

    void write(uint64_t peer, const sft_fabric_segment* segments, int count, int milliseconds) {
        auto deadline = Clock::now() + std::chrono::milliseconds(milliseconds);
        std::unique_lock<std::mutex> lock(mutex_);
        require_open();
        // Not on the stack: after a timeout, transfers in flight still refer to it.
        auto write = writes_.emplace(writes_.end());
        for (const auto* segment = segments; segment != segments + count; ++segment) {
            for (uint64_t done = 0; done < segment->bytes;) {
                uint64_t bytes = std::min<uint64_t>(segment->bytes - done, info_->ep_attr->max_msg_size);
                post_write(*write, peer, *segment, done, bytes, deadline, lock);
                done += bytes;
            }
        }
        while (write->pending > 0) {
            advance();
            if (write->pending > 0) wait(deadline, lock);
        }
        int error = write->error;
        writes_.erase(write);
        if (error != 0)
            fail(SFT_REMOTE, "%s: writing to the peer's memory failed: %s", provider().c_str(), api().StrError(error));
    }

    void close() {
        closing_ = true;
        // Waits for the call in progress. Later ones fail, and must get the lock for that even if the provider hangs.
        mutex_.lock();
        mutex_.unlock();
        if (progress_thread_.joinable()) progress_thread_.join();
        // The regions go first. That revokes their keys even if the endpoint hangs, and cxi requires this order.
        for (fi::Region*& region : regions_) close_object(region);
        close_object(endpoint_);
        close_object(peers_);
        close_object(queue_);
        close_object(domain_);
        close_object(fabric_);
    }

  private:
    struct Source {
        uint64_t bytes;
        fi::Region* region;
    };

    template <class T>
    static void close_object(T*& object) {
        if (object != nullptr) object->fid.ops->close(&object->fid);
        object = nullptr;
    }

    void require_open() const {
        if (closing_) fail(SFT_ABORTED, "the port was closed");
    }

    void open() {
        std::string name = provider();
        check(api().OpenFabric(info_->fabric_attr, &fabric_, nullptr), "fi_fabric", name);
        check(fabric_->ops->domain(fabric_, info_.get(), &domain_, nullptr), "fi_domain", name);
        fi::QueueAttributes queue{};
        queue.format = fi::CQ_FORMAT_CONTEXT;
        queue.wait_obj = fi::WAIT_FD;
        if (domain_->ops->cq_open(domain_, &queue, &queue_, nullptr) != 0 ||
            queue_->fid.ops->control(&queue_->fid, fi::GETWAIT, &wait_fd_) != 0) {
            wait_fd_ = -1;
            close_object(queue_);
            queue.wait_obj = fi::WAIT_NONE;
            check(domain_->ops->cq_open(domain_, &queue, &queue_, nullptr), "fi_cq_open", name);
        }
        fi::AddressesAttributes addresses{};
        check(domain_->ops->av_open(domain_, &addresses, &peers_, nullptr), "fi_av_open", name);
        check(domain_->ops->endpoint(domain_, info_.get(), &endpoint_, nullptr), "fi_endpoint", name);
        check(bind(&peers_->fid, 0), "fi_ep_bind", name);
        check(bind(&queue_->fid, fi::TRANSMIT | fi::RECV), "fi_ep_bind", name);
        check(endpoint_->fid.ops->control(&endpoint_->fid, fi::ENABLE, nullptr), "fi_enable", name);
        address_.resize(512);
        size_t size = address_.size();
        check(endpoint_->cm->getname(&endpoint_->fid, address_.data(), &size), "fi_getname", name);
        address_.resize(size);
    }

    int bind(fi::Fid* other, uint64_t flags) { return endpoint_->fid.ops->bind(&endpoint_->fid, other, flags); }

    fi::Region* register_memory(uint64_t address, uint64_t bytes, int kind, int device, uint64_t access) {
        require_open();
        iovec memory{reinterpret_cast<void*>(address), bytes};
        fi::RegionAttributes attributes{};
        attributes.mr_iov = &memory;
        attributes.iov_count = 1;
        attributes.access = access;
        attributes.iface = kind;
        attributes.device = static_cast<uint64_t>(device);
        int mode = info_->domain_attr->mr_mode;
        if ((mode & fi::MR_PROV_KEY) == 0) attributes.requested_key = random_key(info_->domain_attr->mr_key_size);
        fi::Region* region = nullptr;
        check(domain_->mr->regattr(&domain_->fid, &attributes, 0, &region), "fi_mr_regattr", provider());
        regions_.push_back(region);
        if ((mode & fi::MR_ENDPOINT) != 0) {
            check(region->fid.ops->bind(&region->fid, &endpoint_->fid, 0), "fi_mr_bind", provider());
            check(region->fid.ops->control(&region->fid, fi::ENABLE, nullptr), "fi_mr_enable", provider());
        }
        return region;
    }

    const Source& find_source(uint64_t address, uint64_t bytes) const {
        auto after = sources_.upper_bound(address);
        if (after != sources_.begin()) {
            auto found = std::prev(after);
            uint64_t offset = address - found->first;
            if (offset <= found->second.bytes && bytes <= found->second.bytes - offset) return found->second;
        }
        fail(SFT_INVALID, "the %llu source bytes are not in registered memory", static_cast<unsigned long long>(bytes));
    }

    void post_write(Write& write, uint64_t peer, const sft_fabric_segment& segment, uint64_t offset, uint64_t bytes,
                    Clock::time_point deadline, std::unique_lock<std::mutex>& lock) {
        void* description = find_source(segment.source, segment.bytes).region->mem_desc;
        iovec from{reinterpret_cast<void*>(segment.source + offset), bytes};
        fi::RemoteSegment to{segment.address + offset, bytes, segment.key};
        write.contexts.push_back({{}, &write});
        fi::Message message{&from, &description, 1, peer, &to, 1, &write.contexts.back(), 0};
        while (true) {
            require_open();
            ssize_t result = endpoint_->rma->writemsg(endpoint_, &message, fi::COMPLETION | fi::DELIVERY_COMPLETE);
            if (result == 0) break;
            if (result != -EAGAIN) check(result, "fi_writemsg", provider());
            advance();
            wait(deadline, lock);
        }
        ++write.pending;
    }

    // Drives the provider's progress and records completions.
    void advance() {
        require_open();
        void* done[64];
        ssize_t count = queue_->ops->read(queue_, done, 64);
        for (ssize_t n = 0; n < count; ++n) on_completion(done[n], 0);
        if (count != -fi::EAVAIL) return;
        fi::QueueError failure{};
        if (queue_->ops->readerr(queue_, &failure, 0) > 0) on_completion(failure.op_context, failure.err);
    }

    static void on_completion(void* context, int error) {
        if (context == nullptr) return;
        Write& write = *static_cast<Write::Context*>(context)->write;
        --write.pending;
        if (write.error == 0) write.error = error;
    }

    // Releases the lock until the completion queue may have new entries.
    void wait(Clock::time_point deadline, std::unique_lock<std::mutex>& lock) {
        if (Clock::now() >= deadline)
            fail(SFT_TIMEOUT, "%s: timed out writing to the peer's memory", provider().c_str());
        pollfd waiting{wait_fd_, POLLIN, 0};
        fi::Fid* queue = &queue_->fid;
        bool idle = wait_fd_ >= 0 && fabric_->ops->trywait(fabric_, &queue, 1) == 0;
        lock.unlock();
        // Without a wait descriptor, the provider must be polled. Sleep briefly, or other threads would never get the
        // lock on a busy node.
        if (idle)
            poll(&waiting, 1, 10);
        else
            std::this_thread::sleep_for(std::chrono::microseconds(20));
        lock.lock();
    }

    // Socket and shared-memory providers deliver incoming writes only while the receiver polls.
    void progress_loop() {
        std::unique_lock<std::mutex> lock(mutex_);
        try {
            while (!closing_) {
                advance();
                wait(Clock::time_point::max(), lock);
            }
        } catch (const Error&) {  // the port is being closed
        }
    }

    InfoPtr info_;
    std::mutex mutex_;
    std::atomic<bool> closing_{false};
    std::thread progress_thread_;
    fi::Fabric* fabric_ = nullptr;
    fi::Domain* domain_ = nullptr;
    fi::Queue* queue_ = nullptr;
    fi::Addresses* peers_ = nullptr;
    fi::Endpoint* endpoint_ = nullptr;
    int wait_fd_ = -1;
    std::vector<uint8_t> address_;
    std::vector<fi::Region*> regions_;
    std::map<uint64_t, Source> sources_;
    std::list<Write> writes_;
};

Table<Port>& ports() {
    static auto& table = *new Table<Port>;
    return table;
}

void require_memory(uint64_t address, uint64_t bytes, int kind) {
    if (address == 0 || bytes == 0) fail(SFT_INVALID, "cannot register a null or empty buffer");
    if (kind < SFT_FABRIC_HOST || kind > SFT_FABRIC_ROCM) fail(SFT_INVALID, "unknown memory kind %d", kind);
}

}  // namespace

}  // namespace sft

using namespace sft;

extern "C" {

int sft_abi(void) { return SFT_ABI; }

const char* sft_platform(void) { return "fabric"; }

int sft_last_error(char* text, size_t size) { return copy_last_error(text, size); }

int sft_fabric_open(const char* provider, const char* node, int gpu, uint64_t* port) {
    return guarded([&] {
        require(provider, "provider");
        require(node, "node");
        require(port, "port");
        SignalGuard signal_guard;
        *port = ports().put(std::make_shared<Port>(provider, node, gpu != 0));
        return SFT_OK;
    });
}

int sft_fabric_provider(uint64_t port, char* text, size_t size) {
    return guarded([&] {
        copy_text(ports().get(port)->provider(), text, size);
        return SFT_OK;
    });
}

int sft_fabric_address(uint64_t port, uint8_t* address, size_t* size) {
    return guarded([&] {
        require(address, "address");
        require(size, "size");
        auto object = ports().get(port);
        const auto& found = object->address();
        if (*size < found.size()) fail(SFT_INVALID, "the address needs a buffer of %zu bytes", found.size());
        std::copy(found.begin(), found.end(), address);
        *size = found.size();
        return SFT_OK;
    });
}

int sft_fabric_expose(uint64_t port, uint64_t address, uint64_t bytes, int kind, int device,
                      sft_fabric_remote* remote) {
    return guarded([&] {
        require(remote, "remote");
        require_memory(address, bytes, kind);
        *remote = ports().get(port)->expose(address, bytes, kind, device);
        return SFT_OK;
    });
}

int sft_fabric_lend(uint64_t port, uint64_t address, uint64_t bytes, int kind, int device) {
    return guarded([&] {
        require_memory(address, bytes, kind);
        ports().get(port)->lend(address, bytes, kind, device);
        return SFT_OK;
    });
}

int sft_fabric_connect(uint64_t port, const uint8_t* address, size_t size, uint64_t* peer) {
    return guarded([&] {
        require(address, "address");
        require(peer, "peer");
        auto object = ports().get(port);
        if (size != object->address().size())
            fail(SFT_INVALID, "the peer's address has %zu bytes, expected %zu", size, object->address().size());
        *peer = object->connect(address);
        return SFT_OK;
    });
}

int sft_fabric_write(uint64_t port, uint64_t peer, const sft_fabric_segment* segments, int count, int milliseconds) {
    return guarded([&] {
        require_milliseconds(milliseconds);
        if (count < 0) fail(SFT_INVALID, "segment count %d is negative", count);
        if (count > 0) require(segments, "segments");
        ports().get(port)->write(peer, segments, count, milliseconds);
        return SFT_OK;
    });
}

int sft_fabric_close(uint64_t port) { return sft_fabric_close_within(port, 10000); }

int sft_fabric_close_within(uint64_t port, int milliseconds) {
    return guarded([&] {
        require_milliseconds(milliseconds);
        auto object = ports().take(port);
        // A provider may wait forever for a dead peer, and cannot be interrupted.
        std::packaged_task<void()> closing([object] { object->close(); });
        std::future<void> closed = closing.get_future();
        std::thread(std::move(closing)).detach();
        if (closed.wait_for(std::chrono::milliseconds(milliseconds)) == std::future_status::timeout)
            fail(SFT_TIMEOUT, "%s: the port did not close within %d ms", object->provider().c_str(), milliseconds);
        closed.get();
        return SFT_OK;
    });
}
}
