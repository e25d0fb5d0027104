// Redirects the driver's files in /dev and /sys to the folder FAKE_KFD_ROOT, which topology.py has written.
#pragma once

#include <string>

namespace rig {

// Returns the place of an absolute path in that folder.
std::string in_node_folder(const std::string& path);

// Returns the path of an open file, or "" if the descriptor is invalid.
std::string path_of(int fd);

inline bool path_contains(int fd, const char* part) { return path_of(fd).find(part) != std::string::npos; }

}  // namespace rig
