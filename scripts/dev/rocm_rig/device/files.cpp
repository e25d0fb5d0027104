#include "files.h"

#include <climits>
#include <cstdarg>
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include <dirent.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

namespace rig {

namespace {

constexpr const char* DRIVER_PATHS[] = {
    "/dev/dri",       "/dev/kfd",           "/sys/bus/pci/devices",     "/sys/class/drm",
    "/sys/class/kfd", "/sys/class/pci_bus", "/sys/devices/virtual/kfd", "/sys/module/amdgpu",
};

bool belongs_to_driver(const char* path) {
    // RCCL's socket transport opens a null path if its interface has no PCI device, and expects an error.
    if (path == nullptr) return false;
    for (const char* prefix : DRIVER_PATHS) {
        if (std::strncmp(path, prefix, std::strlen(prefix)) == 0) return true;
    }
    return false;
}

template <class Function, class... Rest>
auto redirect(Function function, const char* path, Rest... rest) {
    if (!belongs_to_driver(path)) return function(path, rest...);
    return function(in_node_folder(path).c_str(), rest...);
}

}  // namespace

std::string in_node_folder(const std::string& path) {
    const char* root = std::getenv("FAKE_KFD_ROOT");
    return root == nullptr ? path : root + path;
}

std::string path_of(int fd) {
    if (fd < 0) return "";
    char path[PATH_MAX];
    std::string link = "/proc/self/fd/" + std::to_string(fd);
    ssize_t length = readlinkat(AT_FDCWD, link.c_str(), path, sizeof path);
    return length < 0 ? "" : std::string(path, length);
}

}  // namespace rig

// Returns the result of libc's function of that name, for the redirected path.
#define FORWARD(function, ...)                                                                 \
    static auto original = reinterpret_cast<decltype(&function)>(dlsym(RTLD_NEXT, #function)); \
    return rig::redirect(original, __VA_ARGS__)

extern "C" {

int open(const char* path, int flags, ...) {
    bool creates = (flags & O_CREAT) != 0 || (flags & O_TMPFILE) == O_TMPFILE;
    va_list rest;
    va_start(rest, flags);
    mode_t mode = creates ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    FORWARD(open, path, flags, mode);
}

int open64(const char* path, int flags, ...) __attribute__((alias("open")));
int __open_2(const char* path, int flags) { FORWARD(__open_2, path, flags); }
FILE* fopen(const char* path, const char* mode) { FORWARD(fopen, path, mode); }
FILE* fopen64(const char* path, const char* mode) { FORWARD(fopen64, path, mode); }
DIR* opendir(const char* path) { FORWARD(opendir, path); }
int access(const char* path, int mode) { FORWARD(access, path, mode); }
int stat(const char* path, struct stat* status) { FORWARD(stat, path, status); }
int stat64(const char* path, struct stat64* status) { FORWARD(stat64, path, status); }
int lstat(const char* path, struct stat* status) { FORWARD(lstat, path, status); }
int lstat64(const char* path, struct stat64* status) { FORWARD(lstat64, path, status); }
char* realpath(const char* path, char* resolved) { FORWARD(realpath, path, resolved); }
ssize_t readlink(const char* path, char* target, size_t size) { FORWARD(readlink, path, target, size); }

}  // extern "C"
