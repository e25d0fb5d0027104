// Calls the C API with random arguments. tests/gpus/native runs it under sanitizers to detect crashes and leaks.
//
//   fuzz SEED ROUNDS
// Pointers are valid or null, since no library can check others; everything else may be anything.
#include <climits>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <iterator>
#include <random>
#include <set>
#include <vector>

#include <fcntl.h>
#include <unistd.h>

#include "slurm_ft_native.h"

namespace {

constexpr size_t BUFFER = 1 << 16;
constexpr size_t MAX_OBJECTS = 12;

std::mt19937_64 rng;
std::vector<uint64_t> memories, comms;
std::vector<int> fds;
std::vector<std::vector<uint8_t>> ids;
alignas(64) uint8_t buffer[BUFFER];

uint64_t below(uint64_t count) { return rng() % count; }
bool rarely() { return below(8) == 0; }

int edge_int() {
    const int values[] = {0, 1, -1, 2, 3, 7, 64, INT_MAX, INT_MIN, -2};
    return values[below(std::size(values))];
}

uint64_t edge_size() {
    const uint64_t values[] = {
        0, 1, 2, 3, 4, 100, 4095, 4096, 65536, BUFFER, BUFFER + 1, uint64_t{1} << 47, UINT64_MAX, 1ULL << 63};
    return values[below(std::size(values))];
}

uint64_t pick_handle(const std::vector<uint64_t>& handles) {
    return handles.empty() || rarely() ? below(50) * (rarely() ? UINT64_MAX / 50 : 1) : handles[below(handles.size())];
}

template <class T>
T* maybe_null(T* pointer) {
    return below(16) == 0 ? nullptr : pointer;
}

int device() { return rarely() ? edge_int() : 0; }

void forget(std::vector<uint64_t>& handles, uint64_t handle) {
    for (size_t i = 0; i < handles.size(); ++i)
        if (handles[i] == handle) handles.erase(handles.begin() + static_cast<std::ptrdiff_t>(i--));
}

void memory_call() {
    uint64_t handle = pick_handle(memories), created = 0, size = rarely() ? edge_size() : 1 + below(BUFFER);
    sft_memory_info info;
    int fd = -1;
    uint64_t offset = rarely() ? edge_size() : below(BUFFER), total = 0;
    switch (below(10)) {
        case 0:
        case 1:
            if (memories.size() < MAX_OBJECTS &&
                sft_memory_create(device(), size, rarely() ? 7 : 0, maybe_null(&created)) == SFT_OK)
                memories.push_back(created);
            break;
        case 2:
            if (sft_memory_export(handle, maybe_null(&fd)) == SFT_OK) fds.push_back(fd);
            break;
        case 3:
            fd = fds.empty() || rarely() ? edge_int() : fds[below(fds.size())];
            if (memories.size() < MAX_OBJECTS && sft_memory_import(device(), fd, size, maybe_null(&created)) == SFT_OK)
                memories.push_back(created);
            break;
        case 4:
            sft_memory_info_of(handle, maybe_null(&info));
            break;
        case 5:
            sft_memory_write(handle, offset, maybe_null(buffer), size <= BUFFER ? size : size | (uint64_t{1} << 60));
            break;
        case 6:
            sft_memory_read(handle, offset, maybe_null(buffer), size <= BUFFER ? size : size | (uint64_t{1} << 60));
            break;
        case 7:
            sft_memory_flag(handle, offset, static_cast<uint32_t>(rng()), 0);
            break;
        case 8:
            if (sft_memory_close(handle) == SFT_OK) forget(memories, handle);
            break;
        case 9:
            if (sft_memory_info_of(handle, &info) == SFT_OK &&
                sft_dmabuf(device(), info.address, size, maybe_null(&fd), maybe_null(&offset), maybe_null(&total)) ==
                    SFT_OK)
                close(fd);
            break;
    }
    while (fds.size() > MAX_OBJECTS) {
        close(fds.back());
        fds.pop_back();
    }
}

std::set<uint64_t> parents;

// On a GPU, a collective blocks behind an unfinished split or shrink, and there is no other thread to abort it.
bool may_block(uint64_t handle) { return parents.count(handle) > 0 && sft_comm_state(handle) == SFT_IN_PROGRESS; }

void comm_call() {
    uint64_t handle = pick_handle(comms), created = 0;
    uint64_t count = rarely() ? edge_size() : below(BUFFER / 8);
    // A count that is not refused must fit in the buffer.
    if (count > BUFFER / 8) count |= uint64_t{1} << 60;
    int type = rarely() ? edge_int() : static_cast<int>(below(10));
    std::vector<uint8_t> id(SFT_ID_BYTES);
    int list[3] = {static_cast<int>(below(4)), static_cast<int>(below(4)) - 1, edge_int()};
    switch (below(11)) {
        case 0:
            if (sft_comm_id(maybe_null(id.data())) == SFT_OK) ids.push_back(id);
            break;
        case 1:
        case 2: {
            if (comms.size() >= MAX_OBJECTS) break;
            if (!ids.empty() && !rarely()) id = ids[below(ids.size())];
            int rank = rarely() ? edge_int() : static_cast<int>(below(2)),
                ranks = rarely() ? edge_int() : 1 + static_cast<int>(below(2));
            if (ranks > 100) ranks = INT_MAX;
            if (sft_comm_create(device(), maybe_null(id.data()), rank, ranks, maybe_null(&created)) == SFT_OK)
                comms.push_back(created);
            break;
        }
        case 3:
            sft_comm_state(handle);
            break;
        case 4:
            sft_comm_wait(handle, rarely() ? -1 : static_cast<int>(below(3)));
            break;
        case 5:
        case 6:
            if (may_block(handle)) break;
            sft_comm_all_reduce(handle, maybe_null(buffer), maybe_null(buffer), count, type,
                                rarely() ? edge_int() : static_cast<int>(below(4)), 0);
            break;
        case 7:
            if (may_block(handle)) break;
            sft_comm_broadcast(handle, maybe_null(buffer), count, type, rarely() ? edge_int() : 0, 0);
            break;
        case 8:
            parents.insert(handle);
            if (comms.size() < MAX_OBJECTS &&
                sft_comm_split(handle, list[1], edge_int(), maybe_null(&created)) == SFT_OK && created != 0)
                comms.push_back(created);
            break;
        case 9:
            parents.insert(handle);
            if (comms.size() < MAX_OBJECTS &&
                sft_comm_shrink(handle, maybe_null(list), rarely() ? edge_int() : 1, maybe_null(&created)) == SFT_OK)
                comms.push_back(created);
            break;
        case 10:
            if (below(2) == 0) sft_comm_abort(handle, 1000);
            if (sft_comm_close(handle, static_cast<int>(below(3))) != SFT_BAD_HANDLE) forget(comms, handle);
            break;
    }
}

void other_call() {
    char text[64];
    uint32_t features;
    int number, other;
    uint64_t size, free_bytes;
    sft_device_info info;
    switch (below(7)) {
        case 0:
            sft_last_error(maybe_null(text), below(sizeof text));
            break;
        case 1:
            sft_features(maybe_null(&features));
            break;
        case 2:
            sft_versions(maybe_null(&number), maybe_null(&other));
            break;
        case 3:
            sft_describe(maybe_null(text), below(sizeof text));
            break;
        case 4:
            sft_device(device(), maybe_null(&info));
            break;
        case 5:
            sft_device_free(device(), maybe_null(&free_bytes), maybe_null(&size));
            break;
        case 6:
            sft_open();
            break;
    }
}

}  // namespace

int main(int count, char** arguments) {
    if (count != 3) return 2;
    rng.seed(std::strtoull(arguments[1], nullptr, 10));
    if (sft_open() != SFT_OK) {
        char text[512];
        sft_last_error(text, sizeof text);
        std::fprintf(stderr, "%s\n", text);
        return 1;
    }
    for (long round = std::atol(arguments[2]); round > 0; --round) {
        switch (below(5)) {
            case 0:
                other_call();
                break;
            case 1:
            case 2:
                memory_call();
                break;
            default:
                comm_call();
        }
    }
    for (uint64_t handle : memories) sft_memory_close(handle);
    for (uint64_t handle : comms) sft_comm_close(handle, 0);
    for (int fd : fds) close(fd);
    std::puts("fine");
    return 0;
}
