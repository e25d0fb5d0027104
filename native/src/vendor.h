// Loads the vendor's libraries at run time.
#pragma once

#include <string>
#include <vector>

namespace sft {

// A loaded library. It is never closed, because neither CUDA nor HIP can be unloaded.
struct Vendor {
    void* handle = nullptr;
    std::string path;
    bool adopted = false;  // the process had it loaded already
    std::string reason;    // the reason why loading failed
};

// Prefers a copy that the process has already loaded, because two copies of HIP in one process conflict. Otherwise
// tries the versioned names. An unversioned name could resolve to a release with other struct layouts.
Vendor open_vendor(const std::string& stem, const std::vector<std::string>& names);

void* symbol_of(const Vendor& vendor, const char* name);

}  // namespace sft
