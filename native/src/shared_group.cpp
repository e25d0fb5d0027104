#include "shared_group.h"

#include <algorithm>
#include <cerrno>
#include <climits>
#include <cstdio>
#include <cstring>
#include <ctime>
#include <type_traits>

#include <fcntl.h>
#include <linux/futex.h>
#include <poll.h>
#include <signal.h>
#include <sched.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/un.h>

#ifndef SYS_pidfd_open  // headers older than Linux 5.3
#define SYS_pidfd_open 434
#endif

namespace sft {

namespace {

constexpr uint32_t MAGIC = 0x53465431;
constexpr uint64_t CHUNK = 256 * 1024;
constexpr uint32_t SETS = 2;  // chunks in flight at a time
constexpr int SPINS = 2000;
constexpr int YIELDS = 20;
constexpr long WAIT_NANOSECONDS = 2'000'000;
constexpr int RETRY_MILLISECONDS = 2;
constexpr uint64_t CACHE_LINE = 64;

enum MemberState : uint32_t { EMPTY = 0, JOINED = 1, LEFT = 2, ABORTED = 3 };

struct Hello {
    uint32_t magic;
    int32_t rank;
    int32_t ranks;
};

// For kernels without pidfd. A zombie has exited, unless other threads of it still run.
bool has_exited(int pid) {
    char text[1024];
    snprintf(text, sizeof text, "/proc/%d/stat", pid);
    Fd file(open(text, O_RDONLY | O_CLOEXEC));
    ssize_t size = file.get() < 0 ? -1 : read(file.get(), text, sizeof text - 1);
    if (size <= 0) return kill(pid, 0) != 0 && errno == ESRCH;
    text[size] = '\0';
    const char* field = strrchr(text, ')');
    if (field == nullptr || strncmp(field, ") Z", 3) != 0) return false;
    for (int number = 2; number < 20 && field != nullptr; ++number) field = strchr(field + 1, ' ');
    return field != nullptr && strncmp(field, " 1 ", 3) == 0;  // field 20 is the number of threads
}

void futex_wake_all(std::atomic<uint32_t>* word) { syscall(SYS_futex, word, FUTEX_WAKE, INT_MAX, nullptr, nullptr, 0); }

void futex_wait(std::atomic<uint32_t>* word, uint32_t seen) {
    timespec timeout{0, WAIT_NANOSECONDS};
    syscall(SYS_futex, word, FUTEX_WAIT, seen, &timeout, nullptr, 0);
}

socklen_t socket_address(const Token& token, sockaddr_un& address) {
    address = {};
    address.sun_family = AF_UNIX;
    int length = std::snprintf(address.sun_path + 1, sizeof address.sun_path - 1, "slurm-ft-native-");
    for (uint8_t byte : token) length += std::snprintf(address.sun_path + 1 + length, 3, "%02x", byte);
    return static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + static_cast<size_t>(length));
}

bool same_user(int fd) {
    ucred peer{};
    socklen_t size = sizeof peer;
    return getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &peer, &size) == 0 && peer.uid == geteuid();
}

bool send_fd(int to, int fd) {
    char byte = 1;
    iovec part{&byte, 1};
    alignas(cmsghdr) char control[CMSG_SPACE(sizeof(int))] = {};
    msghdr message{};
    message.msg_iov = &part;
    message.msg_iovlen = 1;
    message.msg_control = control;
    message.msg_controllen = sizeof control;
    cmsghdr* header = CMSG_FIRSTHDR(&message);
    header->cmsg_level = SOL_SOCKET;
    header->cmsg_type = SCM_RIGHTS;
    header->cmsg_len = CMSG_LEN(sizeof(int));
    std::memcpy(CMSG_DATA(header), &fd, sizeof fd);
    return sendmsg(to, &message, MSG_NOSIGNAL) == 1;
}

Fd receive_fd(int from) {
    char byte = 0;
    iovec part{&byte, 1};
    alignas(cmsghdr) char control[CMSG_SPACE(sizeof(int))] = {};
    msghdr message{};
    message.msg_iov = &part;
    message.msg_iovlen = 1;
    message.msg_control = control;
    message.msg_controllen = sizeof control;
    if (recvmsg(from, &message, MSG_CMSG_CLOEXEC) != 1) return Fd();
    cmsghdr* header = CMSG_FIRSTHDR(&message);
    if (header == nullptr || header->cmsg_type != SCM_RIGHTS || header->cmsg_len != CMSG_LEN(sizeof(int))) return Fd();
    int fd = -1;
    std::memcpy(&fd, CMSG_DATA(header), sizeof fd);
    return Fd(fd);
}

// --- arithmetic ---

struct BFloat16 {
    uint16_t bits;
    operator float() const {
        uint32_t wide = static_cast<uint32_t>(bits) << 16;
        float value;
        std::memcpy(&value, &wide, sizeof value);
        return value;
    }
    static BFloat16 from(float value) {
        uint32_t wide;
        std::memcpy(&wide, &value, sizeof wide);
        if (value != value) return {static_cast<uint16_t>((wide >> 16) | 0x40)};
        return {static_cast<uint16_t>((wide + 0x7fff + ((wide >> 16) & 1)) >> 16)};  // to nearest, ties to even
    }
};

// Signed overflow wraps, as in NCCL, instead of being undefined behavior.
template <class T, int reduction>
T combine(T left, T right) {
    if constexpr (std::is_same_v<T, BFloat16>) {
        return BFloat16::from(combine<float, reduction>(left, right));
    } else if constexpr (std::is_integral_v<T> && (reduction == SFT_SUM || reduction == SFT_PRODUCT)) {
        using Wide = std::conditional_t<(sizeof(T) < sizeof(unsigned)), unsigned, std::make_unsigned_t<T>>;
        auto a = static_cast<Wide>(left), b = static_cast<Wide>(right);
        return static_cast<T>(reduction == SFT_SUM ? a + b : a * b);
    } else if constexpr (reduction == SFT_SUM) {
        return left + right;
    } else if constexpr (reduction == SFT_PRODUCT) {
        return left * right;
    } else if constexpr (reduction == SFT_MAX) {
        return left > right ? left : right;
    } else {
        return left < right ? left : right;
    }
}

template <class T, int reduction>
void reduce_as(uint8_t* into, const uint8_t* left, const uint8_t* right, uint64_t bytes) {
    auto* result = reinterpret_cast<T*>(into);
    auto* a = reinterpret_cast<const T*>(left);
    auto* b = reinterpret_cast<const T*>(right);
    for (uint64_t i = 0; i < bytes / sizeof(T); ++i) result[i] = combine<T, reduction>(a[i], b[i]);
}

using Reduce = void (*)(uint8_t*, const uint8_t*, const uint8_t*, uint64_t);

template <class T>
Reduce reduce_of(int reduction) {
    switch (reduction) {
        case SFT_SUM:
            return reduce_as<T, SFT_SUM>;
        case SFT_PRODUCT:
            return reduce_as<T, SFT_PRODUCT>;
        case SFT_MAX:
            return reduce_as<T, SFT_MAX>;
        default:
            return reduce_as<T, SFT_MIN>;
    }
}

Reduce reduce_of(int type, int reduction) {
    switch (type) {
        case SFT_INT8:
            return reduce_of<int8_t>(reduction);
        case SFT_UINT8:
            return reduce_of<uint8_t>(reduction);
        case SFT_INT32:
            return reduce_of<int32_t>(reduction);
        case SFT_UINT32:
            return reduce_of<uint32_t>(reduction);
        case SFT_INT64:
            return reduce_of<int64_t>(reduction);
        case SFT_UINT64:
            return reduce_of<uint64_t>(reduction);
        case SFT_FLOAT32:
            return reduce_of<float>(reduction);
        case SFT_FLOAT64:
            return reduce_of<double>(reduction);
        case SFT_BFLOAT16:
            return reduce_of<BFloat16>(reduction);
        default:
            fail(SFT_UNSUPPORTED, "the host backend does not reduce float16");
    }
}

uint64_t mix(uint64_t value) {
    value = (value ^ (value >> 30)) * 0xbf58476d1ce4e5b9ULL;
    value = (value ^ (value >> 27)) * 0x94d049bb133111ebULL;
    return value ^ (value >> 31);
}

}  // namespace

Token random_token() {
    Token token;
    if (getrandom(token.data(), token.size(), 0) != static_cast<ssize_t>(token.size())) fail_system(errno, "getrandom");
    return token;
}

Token derived_token(const Token& parent, uint64_t first, uint64_t second) {
    uint64_t halves[2];
    std::memcpy(halves, parent.data(), sizeof halves);
    uint64_t low = mix(halves[0] ^ mix(first + 0x9e3779b97f4a7c15ULL));
    uint64_t high = mix(halves[1] ^ mix(second + low));
    halves[0] = mix(low ^ high);
    halves[1] = high;
    Token token;
    std::memcpy(token.data(), halves, sizeof halves);
    return token;
}

// --- the segment ---

struct alignas(CACHE_LINE) SharedGroup::Member {
    std::atomic<uint32_t> state;
    std::atomic<int32_t> pid;
    std::atomic<uint32_t> joined;     // 1 once pid is valid
    std::atomic<uint64_t> signature;  // hash of the current operation, which must match on all ranks
    int64_t values[2];
    alignas(CACHE_LINE) std::atomic<uint32_t> arrived;  // chunks copied in
    std::atomic<uint32_t> reduced;                      // chunks whose own part is reduced
    std::atomic<uint32_t> done;                         // chunks copied out
};

struct alignas(CACHE_LINE) SharedGroup::Segment {
    uint32_t magic;
    int32_t ranks;
    alignas(CACHE_LINE) std::atomic<uint32_t> epoch;  // futex word, incremented whenever a rank's state changes
    std::atomic<uint32_t> sleepers;
};

SharedGroup::SharedGroup(const Token& token, int rank, int ranks)
    : token_(token), rank_(rank), ranks_(ranks), chunk_bytes_(CHUNK), wake_(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) {
    if (wake_.get() < 0) fail_system(errno, "eventfd");
    static_assert(std::atomic<uint32_t>::is_always_lock_free && std::atomic<uint64_t>::is_always_lock_free);
    // Slots of all ranks, and one more for the result.
    mapped_ =
        sizeof(Segment) + sizeof(Member) * static_cast<size_t>(ranks) + SETS * CHUNK * static_cast<size_t>(ranks + 1);
    pidfds_.resize(static_cast<size_t>(ranks));
}

SharedGroup::~SharedGroup() {
    leave();
    if (uint8_t* base = base_.exchange(nullptr)) munmap(base, mapped_);
}

SharedGroup::Member& SharedGroup::member(int rank) const {
    return reinterpret_cast<Member*>(base_.load(std::memory_order_relaxed) + sizeof(Segment))[rank];
}

uint8_t* SharedGroup::slot(int rank, uint32_t chunk) const {
    uint8_t* first =
        base_.load(std::memory_order_relaxed) + sizeof(Segment) + sizeof(Member) * static_cast<size_t>(ranks_);
    return first + (static_cast<size_t>(rank) * SETS + chunk % SETS) * CHUNK;
}

void SharedGroup::notify_peers() noexcept {
    auto* segment = reinterpret_cast<Segment*>(base_.load());
    segment->epoch.fetch_add(1);
    if (segment->sleepers.load() > 0) futex_wake_all(&segment->epoch);
}

void SharedGroup::abort() noexcept {
    aborted_.store(true);
    uint64_t one = 1;
    (void)!write(wake_.get(), &one, sizeof one);
    if (base_.load() == nullptr) return;
    member(rank_).state.store(ABORTED);
    notify_peers();
}

void SharedGroup::leave() noexcept {
    if (base_.load() == nullptr) return;
    uint32_t joined = JOINED;
    if (member(rank_).state.compare_exchange_strong(joined, LEFT)) notify_peers();
}

// --- rendezvous ---

// Waits on fd, and throws once aborted.
bool SharedGroup::poll_or_abort(int fd, short events, int milliseconds) {
    pollfd watched[2] = {{wake_.get(), POLLIN, 0}, {fd, events, 0}};
    int count = poll(watched, fd >= 0 ? 2 : 1, milliseconds);
    if (aborted_.load()) fail(SFT_ABORTED, "the communicator was aborted");
    return count > 0 && fd >= 0 && watched[1].revents != 0;
}

void SharedGroup::map(Fd fd) {
    void* base = mmap(nullptr, mapped_, PROT_READ | PROT_WRITE, MAP_SHARED, fd.get(), 0);
    if (base == MAP_FAILED) fail_system(errno, "mmap of the group's memory");
    base_.store(static_cast<uint8_t*>(base));
}

void SharedGroup::admit(const Fd& segment, int client, std::vector<bool>& admitted) {
    Hello hello{};
    if (!same_user(client) || recv(client, &hello, sizeof hello, MSG_DONTWAIT) != sizeof hello) return;
    if (hello.magic != MAGIC || hello.ranks != ranks_ || hello.rank <= 0 || hello.rank >= ranks_)
        fail(SFT_INVALID, "a process joined as rank %d of %d, but the group has %d ranks", hello.rank, hello.ranks,
             ranks_);
    if (admitted[static_cast<size_t>(hello.rank)]) fail(SFT_INVALID, "two processes joined as rank %d", hello.rank);
    if (send_fd(client, segment.get())) admitted[static_cast<size_t>(hello.rank)] = true;
}

void SharedGroup::serve_segment() {
    Fd memory(static_cast<int>(syscall(SYS_memfd_create, "slurm-ft-group", MFD_CLOEXEC | MFD_ALLOW_SEALING)));
    if (memory.get() < 0) fail_system(errno, "memfd_create");
    if (ftruncate(memory.get(), static_cast<off_t>(mapped_)) != 0) fail_system(errno, "ftruncate");
    fcntl(memory.get(), F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL);
    map(Fd(fcntl(memory.get(), F_DUPFD_CLOEXEC, 0)));
    auto* segment = reinterpret_cast<Segment*>(base_.load());
    segment->magic = MAGIC;
    segment->ranks = ranks_;
    if (ranks_ == 1) return;

    Fd listener(socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
    if (listener.get() < 0) fail_system(errno, "socket");
    sockaddr_un address;
    socklen_t length = socket_address(token_, address);
    if (bind(listener.get(), reinterpret_cast<sockaddr*>(&address), length) != 0) {
        if (errno == EADDRINUSE) fail(SFT_INVALID, "two processes joined as rank 0, or the id was used before");
        fail_system(errno, "bind of the group's socket");
    }
    if (listen(listener.get(), std::min(ranks_, 4096)) != 0) fail_system(errno, "listen");

    std::vector<bool> admitted(static_cast<size_t>(ranks_), false);
    std::vector<Fd> clients;  // connected, hello not yet read
    for (int missing = ranks_ - 1; missing > 0;) {
        // A client that connects but sends nothing must not block the others.
        if (poll_or_abort(listener.get(), POLLIN, clients.empty() ? 100 : RETRY_MILLISECONDS)) {
            Fd client(accept4(listener.get(), nullptr, nullptr, SOCK_CLOEXEC));
            if (client.get() >= 0) clients.push_back(std::move(client));
        }
        for (size_t i = 0; i < clients.size();) {
            pollfd ready{clients[i].get(), POLLIN, 0};
            if (poll(&ready, 1, 0) == 0) {
                ++i;
                continue;
            }
            admit(memory, clients[i].get(), admitted);
            clients.erase(clients.begin() + static_cast<std::ptrdiff_t>(i));
        }
        missing = ranks_ - 1 - static_cast<int>(std::count(admitted.begin(), admitted.end(), true));
        for (int rank = 1; rank < ranks_; ++rank)
            if (admitted[static_cast<size_t>(rank)] && member(rank).state.load() > JOINED)
                fail(SFT_REMOTE, "rank %d left before the group was complete", rank);
    }
}

Fd SharedGroup::connect_to_root() {
    sockaddr_un address;
    socklen_t length = socket_address(token_, address);
    for (;;) {
        Fd server(socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0));
        if (server.get() < 0) fail_system(errno, "socket");
        Hello hello{MAGIC, rank_, ranks_};
        if (connect(server.get(), reinterpret_cast<sockaddr*>(&address), length) == 0 && same_user(server.get()) &&
            send(server.get(), &hello, sizeof hello, MSG_NOSIGNAL) == sizeof hello)
            return server;
        poll_or_abort(-1, 0, RETRY_MILLISECONDS);
    }
}

void SharedGroup::fetch_segment() {
    for (;;) {
        Fd server = connect_to_root();
        while (!poll_or_abort(server.get(), POLLIN, 100)) {
        }
        Fd memory = receive_fd(server.get());
        if (memory.get() < 0) fail(SFT_REMOTE, "rank 0 aborted the rendezvous or rejected this rank");
        struct stat stats{};
        if (fstat(memory.get(), &stats) != 0 || stats.st_size != static_cast<off_t>(mapped_))
            fail(SFT_REMOTE, "rank 0 sent a shared segment of the wrong size");
        map(std::move(memory));
        return;
    }
}

void SharedGroup::join() {
    rank_ == 0 ? serve_segment() : fetch_segment();
    member(rank_).pid.store(getpid());
    member(rank_).state.store(JOINED);
    if (aborted_.load()) member(rank_).state.store(ABORTED);
    advance(&Member::joined, 1);
    await(&Member::joined, 1);
}

// --- waiting ---

bool SharedGroup::reached(int rank, Counter counter, uint32_t value) const {
    return static_cast<int32_t>((member(rank).*counter).load(std::memory_order_acquire) - value) >= 0;
}

void SharedGroup::advance(Counter counter, uint32_t value) {
    (member(rank_).*counter).store(value);
    notify_peers();
}

bool SharedGroup::dead(int rank) {
    int pid = member(rank).pid.load();
    if (pid == 0) return false;
    Fd& fd = pidfds_[static_cast<size_t>(rank)];
    if (fd.get() < 0) {
        fd = Fd(static_cast<int>(syscall(SYS_pidfd_open, pid, 0)));
        if (fd.get() < 0) return errno == ESRCH || has_exited(pid);
        fcntl(fd.get(), F_SETFD, FD_CLOEXEC);
    }
    pollfd ended{fd.get(), POLLIN, 0};
    return poll(&ended, 1, 0) > 0;
}

void SharedGroup::check_peers(Counter counter, uint32_t value, int only) {
    if (aborted_.load()) fail(SFT_ABORTED, "the communicator was aborted");
    int culprit = -1;
    const char* how = "";
    for (int rank = 0; rank < ranks_; ++rank) {
        if (rank == rank_ || (only >= 0 && rank != only) || reached(rank, counter, value)) continue;
        uint32_t state = member(rank).state.load();
        bool gone = dead(rank);
        // Check again: the peer may have delivered its data just before it exited.
        if ((state <= JOINED && !gone) || reached(rank, counter, value)) continue;
        if (culprit >= 0 && !gone) continue;
        culprit = rank;
        how = gone ? "died" : state == LEFT ? "has left" : "has aborted";
        if (gone) break;  // a dead rank is the root cause of any aborts
    }
    if (culprit >= 0) fail(SFT_REMOTE, "rank %d (process %d) %s", culprit, member(culprit).pid.load(), how);
}

void SharedGroup::await(Counter counter, uint32_t value, int only) {
    auto* segment = reinterpret_cast<Segment*>(base_.load());
    auto ready = [&] {
        if (only >= 0) return reached(only, counter, value);
        for (int rank = 0; rank < ranks_; ++rank)
            if (!reached(rank, counter, value)) return false;
        return true;
    };
    if (aborted_.load()) fail(SFT_ABORTED, "the communicator was aborted");
    for (int i = 0; i < SPINS; ++i) {
        if (ready()) return;
#if defined(__x86_64__)
        __builtin_ia32_pause();
#endif
    }
    for (int i = 0; i < YIELDS; ++i) {
        if (ready()) return;
        sched_yield();
    }
    for (;;) {
        uint32_t seen = segment->epoch.load();
        segment->sleepers.fetch_add(1);
        bool is_ready = ready();
        if (!is_ready && !aborted_.load()) futex_wait(&segment->epoch, seen);
        segment->sleepers.fetch_sub(1);
        if (is_ready || ready()) return;
        check_peers(counter, value, only);
    }
}

// --- moving data ---

void SharedGroup::check_same_operation(uint64_t signature) {
    for (int rank = 0; rank < ranks_; ++rank)
        if (member(rank).signature.load() != signature)
            fail(SFT_INVALID, "ranks %d and %d called different collectives or passed different sizes", rank, rank_);
}

template <class Fill, class Work, class Drain>
void SharedGroup::run_chunked(uint64_t signature, uint64_t bytes, uint64_t chunk_bytes, Fill fill, Work work,
                              Drain drain) {
    // Include the sequence number, to detect a rank that skipped an operation.
    signature = mix(signature ^ mix(++operations_));
    const auto count = static_cast<uint32_t>(bytes == 0 ? 1 : (bytes + chunk_bytes - 1) / chunk_bytes);
    const uint32_t first = chunks_;
    auto size = [&](uint32_t i) { return std::min(chunk_bytes, bytes - chunk_bytes * i); };
    auto put = [&](uint32_t i) {
        await(&Member::done, first + i + 1 - SETS);  // until all ranks have read the slot's previous chunk
        fill(slot(rank_, first + i), chunk_bytes * i, size(i));
        advance(&Member::arrived, first + i + 1);
    };
    member(rank_).signature.store(signature);
    put(0);
    for (uint32_t i = 0; i < count; ++i) {
        if (i + 1 < count) put(i + 1);
        await(&Member::arrived, first + i + 1);
        if (i == 0) check_same_operation(signature);
        work(first + i, size(i));
        advance(&Member::reduced, first + i + 1);
        await(&Member::reduced, first + i + 1);
        drain(first + i, chunk_bytes * i, size(i));
        advance(&Member::done, first + i + 1);
    }
    chunks_ = first + count;
}

void SharedGroup::all_reduce(const void* send, void* receive, uint64_t count, int type, int reduction) {
    Reduce reduce = reduce_of(type, reduction);
    const auto* from = static_cast<const uint8_t*>(send);
    auto* to = static_cast<uint8_t*>(receive);
    const uint64_t bytes = count * type_size(type);
    if (ranks_ == 1) {
        if (bytes > 0 && from != to) std::memmove(to, from, bytes);
        return;
    }
    auto fill = [&](uint8_t* slot, uint64_t offset, uint64_t size) {
        if (size > 0) std::memcpy(slot, from + offset, size);
    };
    // Each rank reduces its part of the chunk, so all ranks get the same bits.
    auto work = [&](uint32_t chunk, uint64_t size) {
        uint64_t lines = (size + CACHE_LINE - 1) / CACHE_LINE, all = static_cast<uint64_t>(ranks_),
                 me = static_cast<uint64_t>(rank_);
        uint64_t start = std::min(size, lines * me / all * CACHE_LINE),
                 end = std::min(size, lines * (me + 1) / all * CACHE_LINE);
        if (start == end) return;
        uint8_t* result = slot(ranks_, chunk) + start;
        reduce(result, slot(0, chunk) + start, slot(1, chunk) + start, end - start);
        for (int rank = 2; rank < ranks_; ++rank) reduce(result, result, slot(rank, chunk) + start, end - start);
    };
    auto drain = [&](uint32_t chunk, uint64_t offset, uint64_t size) {
        if (size > 0) std::memcpy(to + offset, slot(ranks_, chunk), size);
    };
    run_chunked(mix(count) + static_cast<uint64_t>(type * 16 + reduction + 1), bytes, chunk_bytes_, fill, work, drain);
}

void SharedGroup::broadcast(void* buffer, uint64_t bytes, int root) {
    if (ranks_ == 1) return;
    auto* data = static_cast<uint8_t*>(buffer);
    auto fill = [&](uint8_t* slot, uint64_t offset, uint64_t size) {
        if (size > 0 && rank_ == root) std::memcpy(slot, data + offset, size);
    };
    auto drain = [&](uint32_t chunk, uint64_t offset, uint64_t size) {
        if (size > 0 && rank_ != root) std::memcpy(data + offset, slot(root, chunk), size);
    };
    auto nothing = [](uint32_t, uint64_t) {};
    run_chunked(mix(bytes) + 1000 + static_cast<uint64_t>(root), bytes, chunk_bytes_, fill, nothing, drain);
}

std::vector<SharedGroup::Pair> SharedGroup::exchange(Pair mine) {
    std::vector<Pair> all(static_cast<size_t>(ranks_), mine);
    if (ranks_ == 1) return all;
    auto fill = [&](uint8_t*, uint64_t, uint64_t) {
        member(rank_).values[0] = mine.first;
        member(rank_).values[1] = mine.second;
    };
    auto drain = [&](uint32_t, uint64_t, uint64_t) {
        for (int rank = 0; rank < ranks_; ++rank)
            all[static_cast<size_t>(rank)] = {member(rank).values[0], member(rank).values[1]};
    };
    // Wait until all ranks have read the previous values before overwriting them.
    await(&Member::done, chunks_);
    run_chunked(500, 0, chunk_bytes_, fill, [](uint32_t, uint64_t) {}, drain);
    return all;
}

}  // namespace sft
