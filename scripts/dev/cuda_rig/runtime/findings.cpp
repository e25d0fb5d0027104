// Logs gaps and violations, also to the file that RIG_FINDINGS names. That file collects them from all processes.
#include <fcntl.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>

#include "rig.h"

namespace rig {

namespace {

void write_line(int descriptor, const std::string& message) {
    dprintf(descriptor, "cuda_rig[%d]: %s\n", getpid(), message.c_str());
}

void report(const std::string& finding) {
    log(finding);
    const char* path = std::getenv("RIG_FINDINGS");
    int descriptor = path ? open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644) : -1;
    if (descriptor < 0) return;
    write_line(descriptor, finding);
    close(descriptor);
}

}  // namespace

long setting(const char* name, long otherwise) {
    const char* value = std::getenv(name);
    return value && *value ? std::strtod(value, nullptr) : otherwise;
}

void log(const std::string& message) { write_line(STDERR_FILENO, message); }

void gap(const std::string& message) { report("gap: " + message); }

void violation(const std::string& message) { report("violation: " + message); }

}  // namespace rig

// The generated stubs call this.
extern "C" void rig_missing_function(const char* name) { rig::gap(std::string(name) + " is not implemented"); }
