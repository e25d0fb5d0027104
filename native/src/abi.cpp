// Implements the C API: validates arguments, manages handles and converts exceptions to status codes.
#include <algorithm>
#include <cerrno>

#include "backend.h"
#include "guard.h"

namespace {

using namespace sft;

constexpr int MAX_RANKS = 1 << 20;

// Leaked on purpose: other threads may still use the tables at exit, and do not exist in a forked child.
Table<Memory>& memories() {
    static auto& table = *new Table<Memory>;
    return table;
}
Table<Communicator>& communicators() {
    static auto& table = *new Table<Communicator>;
    return table;
}

void require_device(int device) {
    int count = backend().device_count();
    if (device < 0 || device >= count) fail(SFT_INVALID, "device %d is out of range for %d devices", device, count);
}

// Rejects absurd sizes, which could overflow when they are rounded up.
void require_size(uint64_t bytes) {
    if (bytes == 0) fail(SFT_INVALID, "cannot allocate 0 bytes");
    if (bytes > (uint64_t{1} << 48))
        fail(SFT_INVALID, "a size of %llu bytes is too large", static_cast<unsigned long long>(bytes));
}

void require_range(const Memory& memory, uint64_t offset, uint64_t bytes) {
    uint64_t total = memory.info().bytes;
    if (offset > total || bytes > total - offset)
        fail(SFT_INVALID, "%llu bytes at offset %llu do not fit in an allocation of %llu bytes",
             static_cast<unsigned long long>(bytes), static_cast<unsigned long long>(offset),
             static_cast<unsigned long long>(total));
}

void require_elements(const void* buffer, uint64_t count, int type) {
    if (count > 0) require(buffer, "a buffer");
    if (count > (uint64_t{1} << 48) / type_size(type))
        fail(SFT_INVALID, "element count %llu is too large", static_cast<unsigned long long>(count));
}

}  // namespace

extern "C" {

int sft_abi(void) { return SFT_ABI; }

const char* sft_platform(void) { return backend().platform(); }

int sft_last_error(char* text, size_t size) { return copy_last_error(text, size); }

int sft_open(void) {
    return guarded([] {
        backend().open();
        return SFT_OK;
    });
}

int sft_features(uint32_t* features) {
    return guarded([&] {
        require(features, "features");
        *features = backend().features();
        return SFT_OK;
    });
}

int sft_versions(int* driver, int* collectives) {
    return guarded([&] {
        require(driver, "driver");
        require(collectives, "collectives");
        backend().versions(*driver, *collectives);
        return SFT_OK;
    });
}

int sft_describe(char* text, size_t size) {
    return guarded([&] {
        copy_text(backend().describe(), text, size);
        return SFT_OK;
    });
}

int sft_device_count(int* count) {
    return guarded([&] {
        require(count, "count");
        *count = backend().device_count();
        return SFT_OK;
    });
}

int sft_device(int device, sft_device_info* info) {
    return guarded([&] {
        require(info, "info");
        require_device(device);
        *info = backend().device(device);
        return SFT_OK;
    });
}

int sft_device_free(int device, uint64_t* free_bytes, uint64_t* bytes) {
    return guarded([&] {
        require(free_bytes, "free_bytes");
        require(bytes, "bytes");
        require_device(device);
        backend().device_free(device, *free_bytes, *bytes);
        return SFT_OK;
    });
}

int sft_memory_create(int device, uint64_t bytes, uint32_t flags, uint64_t* memory) {
    return guarded([&] {
        require(memory, "memory");
        require_size(bytes);
        if ((flags & ~static_cast<uint32_t>(SFT_POPULATE)) != 0) fail(SFT_INVALID, "unknown flags %#x", flags);
        require_device(device);
        *memory = memories().put(backend().create(device, bytes, flags));
        return SFT_OK;
    });
}

int sft_memory_import(int device, int fd, uint64_t bytes, uint64_t* memory) {
    return guarded([&] {
        require(memory, "memory");
        require_size(bytes);
        require_device(device);
        *memory = memories().put(backend().import(device, fd, bytes));
        return SFT_OK;
    });
}

int sft_memory_export(uint64_t memory, int* fd) {
    return guarded([&] {
        require(fd, "fd");
        *fd = memories().get(memory)->export_fd().release();
        return SFT_OK;
    });
}

int sft_memory_info_of(uint64_t memory, sft_memory_info* info) {
    return guarded([&] {
        require(info, "info");
        *info = memories().get(memory)->info();
        return SFT_OK;
    });
}

int sft_memory_write(uint64_t memory, uint64_t offset, const void* source, uint64_t bytes) {
    return guarded([&] {
        auto object = memories().get(memory);
        require_range(*object, offset, bytes);
        if (bytes == 0) return SFT_OK;
        require(source, "source");
        object->write(offset, source, bytes);
        return SFT_OK;
    });
}

int sft_memory_read(uint64_t memory, uint64_t offset, void* target, uint64_t bytes) {
    return guarded([&] {
        auto object = memories().get(memory);
        require_range(*object, offset, bytes);
        if (bytes == 0) return SFT_OK;
        require(target, "target");
        object->read(offset, target, bytes);
        return SFT_OK;
    });
}

int sft_memory_flag(uint64_t memory, uint64_t offset, uint32_t value, uint64_t stream) {
    return guarded([&] {
        auto object = memories().get(memory);
        if (offset % sizeof(uint32_t) != 0) fail(SFT_INVALID, "a flag needs an offset that is a multiple of 4");
        require_range(*object, offset, sizeof(uint32_t));
        object->flag(offset, value, stream);
        return SFT_OK;
    });
}

int sft_memory_close(uint64_t memory) {
    return guarded([&] {
        memories().take(memory);
        return SFT_OK;
    });
}

int sft_dmabuf(int device, uint64_t address, uint64_t bytes, int* fd, uint64_t* offset, uint64_t* total) {
    return guarded([&] {
        require(fd, "fd");
        require(offset, "offset");
        require(total, "total");
        require_device(device);
        *fd = backend().dmabuf(device, address, bytes, *offset, *total).release();
        return SFT_OK;
    });
}

int sft_comm_id(uint8_t id[SFT_ID_BYTES]) {
    return guarded([&] {
        require(id, "id");
        backend().unique_id(id);
        return SFT_OK;
    });
}

int sft_comm_create(int device, const uint8_t id[SFT_ID_BYTES], int rank, int ranks, uint64_t* comm) {
    return guarded([&] {
        require(id, "id");
        require(comm, "comm");
        if (ranks < 1 || ranks > MAX_RANKS || rank < 0 || rank >= ranks)
            fail(SFT_INVALID, "invalid rank %d or world size %d", rank, ranks);
        require_device(device);
        *comm = communicators().put(backend().join(device, id, rank, ranks));
        return SFT_OK;
    });
}

int sft_comm_state(uint64_t comm) {
    return guarded([&] { return communicators().get(comm)->state(); });
}

int sft_comm_wait(uint64_t comm, int milliseconds) {
    return guarded([&] {
        require_milliseconds(milliseconds);
        return communicators().get(comm)->wait(milliseconds);
    });
}

int sft_comm_all_reduce(uint64_t comm, const void* send, void* receive, uint64_t count, int type, int reduction,
                        uint64_t stream) {
    return guarded([&] {
        auto object = communicators().get(comm);
        require_elements(send, count, type);
        require_elements(receive, count, type);
        if (reduction < SFT_SUM || reduction > SFT_MIN) fail(SFT_INVALID, "unknown reduction %d", reduction);
        object->all_reduce(send, receive, count, type, reduction, stream);
        return SFT_OK;
    });
}

int sft_comm_broadcast(uint64_t comm, void* buffer, uint64_t count, int type, int root, uint64_t stream) {
    return guarded([&] {
        auto object = communicators().get(comm);
        require_elements(buffer, count, type);
        if (root < 0 || root >= object->rank_count())
            fail(SFT_INVALID, "root %d is out of range for %d ranks", root, object->rank_count());
        object->broadcast(buffer, count, type, root, stream);
        return SFT_OK;
    });
}

int sft_comm_split(uint64_t comm, int color, int key, uint64_t* child) {
    return guarded([&] {
        require(child, "child");
        if (color < -1) fail(SFT_INVALID, "split color must be -1 or greater, not %d", color);
        auto created = communicators().get(comm)->split(color, key);
        *child = created ? communicators().put(std::move(created)) : 0;
        return SFT_OK;
    });
}

int sft_comm_shrink(uint64_t comm, const int* excluded, int count, uint64_t* child) {
    return guarded([&] {
        require(child, "child");
        auto object = communicators().get(comm);
        if (count < 1 || count >= object->rank_count())
            fail(SFT_INVALID, "cannot exclude %d of %d ranks", count, object->rank_count());
        require(excluded, "excluded");
        std::vector<int> ranks(excluded, excluded + count);
        std::sort(ranks.begin(), ranks.end());
        bool has_duplicates = std::adjacent_find(ranks.begin(), ranks.end()) != ranks.end();
        if (has_duplicates || ranks.front() < 0 || ranks.back() >= object->rank_count())
            fail(SFT_INVALID, "the excluded ranks must be distinct ranks of this communicator");
        *child = communicators().put(object->shrink(ranks));
        return SFT_OK;
    });
}

int sft_comm_abort(uint64_t comm, int milliseconds) {
    return guarded([&] {
        require_milliseconds(milliseconds);
        communicators().get_even_if_closed(comm)->abort(milliseconds);
        return SFT_OK;
    });
}

int sft_comm_close(uint64_t comm, int milliseconds) {
    return guarded([&] {
        require_milliseconds(milliseconds);
        return communicators().take(comm)->close(milliseconds);
    });
}
}
