#include "kernels.h"

#include <cstring>
#include <map>

#include <elf.h>

#include "memory.h"
#include "rccl_launch.h"

namespace rig {

namespace {

constexpr uint64_t PAGE_BYTES = 4096;

struct HipCopy {
    const char* source;
    char* target;
    uint64_t bytes;
};

struct HipFill {
    char* target;
    const void* pattern;
    uint32_t pattern_elements;
    uint32_t element_bytes;
    char* end;
};

// ROCr copies in phases. These are the start of each, and the end of the last.
struct RocrCopy {
    static constexpr int ALIGNED_PHASES = 4;
    static constexpr int MISALIGNED_PHASES = 2;
    struct {
        uint64_t source;
        uint64_t target;
    } bounds[ALIGNED_PHASES + 1];
};

struct RocrFill {
    uint32_t* target;
    uint32_t* second_phase;
    uint32_t* end;
    uint32_t value;
};

// Returns the address of the ELF header of the code object that contains a kernel, or 0.
uint64_t code_object_of(uint64_t descriptor) {
    uint64_t start = memory::containing(descriptor).address;
    if (start == 0) return 0;
    for (uint64_t page = descriptor - descriptor % PAGE_BYTES; page >= start; page -= PAGE_BYTES) {
        if (std::memcmp(at(page), ELFMAG, SELFMAG) == 0) return page;
    }
    return 0;
}

std::map<int64_t, uint64_t> dynamic_tables(uint64_t object) {
    const auto* header = at<Elf64_Ehdr>(object);
    const auto* segments = at<Elf64_Phdr>(object + header->e_phoff);
    std::map<int64_t, uint64_t> tables;
    for (int index = 0; index < header->e_phnum; index++) {
        if (segments[index].p_type != PT_DYNAMIC) continue;
        for (auto* entry = at<Elf64_Dyn>(object + segments[index].p_vaddr); entry->d_tag != DT_NULL; entry++) {
            tables[entry->d_tag] = object + entry->d_un.d_ptr;
        }
    }
    return tables;
}

// Returns "" for ROCr's own kernels, which are bare machine code.
std::string name_of(uint64_t descriptor) {
    uint64_t object = code_object_of(descriptor);
    if (object == 0) return "";
    auto tables = dynamic_tables(object);
    const auto* symbols = at<Elf64_Sym>(tables.at(DT_SYMTAB));
    uint32_t symbol_count = at<uint32_t>(tables.at(DT_HASH))[1];
    for (uint32_t index = 0; index < symbol_count; index++) {
        if (object + symbols[index].st_value == descriptor) return at(tables.at(DT_STRTAB) + symbols[index].st_name);
    }
    return "";
}

void run_hip_fill(const HipFill& fill, const Queue& queue) {
    if (rccl::is_marker(fill.target)) return rccl::run_launch(*static_cast<const uint32_t*>(fill.pattern), queue);
    size_t bytes = fill.pattern_elements * fill.element_bytes;
    for (char* target = fill.target; target < fill.end; target += bytes) std::memcpy(target, fill.pattern, bytes);
}

void run_rocr_kernel(const void* arguments) {
    const auto& bounds = static_cast<const RocrCopy*>(arguments)->bounds;
    // Only the arguments tell the kernels apart: a copy's source and target advance equally.
    bool is_copy = bounds[1].source - bounds[0].source == bounds[1].target - bounds[0].target;
    if (is_copy) {
        bool is_aligned = bounds[0].source % sizeof(uint32_t) == bounds[0].target % sizeof(uint32_t);
        int phases = is_aligned ? RocrCopy::ALIGNED_PHASES : RocrCopy::MISALIGNED_PHASES;
        std::memmove(at(bounds[0].target), at(bounds[0].source), bounds[phases].source - bounds[0].source);
    } else {
        const auto& fill = *static_cast<const RocrFill*>(arguments);
        std::fill(fill.target, fill.end, fill.value);
    }
}

}  // namespace

void run_kernel(uint64_t descriptor, const void* arguments, const Queue& queue) {
    std::string name = name_of(descriptor);
    if (name.empty()) {
        run_rocr_kernel(arguments);
    } else if (name == "__amd_rocclr_copyBuffer.kd") {
        const auto& copy = *static_cast<const HipCopy*>(arguments);
        std::memmove(copy.target, copy.source, copy.bytes);
    } else if (name == "__amd_rocclr_fillBufferAligned.kd") {
        run_hip_fill(*static_cast<const HipFill*>(arguments), queue);
    } else {
        unsupported("the kernel " + name);
    }
}

}  // namespace rig
