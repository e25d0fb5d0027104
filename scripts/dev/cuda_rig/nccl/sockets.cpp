#include "sockets.h"

#include <ifaddrs.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <unistd.h>

#include <cerrno>
#include <cstdlib>
#include <optional>
#include <string>
#include <utility>

namespace rig {

namespace {

constexpr int CANCEL_POLL_MILLISECONDS = 20;
constexpr int FLAGS = SOCK_CLOEXEC | SOCK_NONBLOCK;

std::optional<in_addr> own_address() {
    const char* variable = std::getenv("NCCL_SOCKET_IFNAME");
    std::string names = variable ? variable : "lo";
    std::string prefix = names.substr(0, names.find(','));
    if (prefix.starts_with('=')) prefix.erase(0, 1);
    std::optional<in_addr> address;
    ifaddrs* interfaces = nullptr;
    getifaddrs(&interfaces);
    for (ifaddrs* entry = interfaces; entry && !address; entry = entry->ifa_next) {
        bool is_ipv4 = entry->ifa_addr && entry->ifa_addr->sa_family == AF_INET;
        if (is_ipv4 && std::string(entry->ifa_name).starts_with(prefix)) {
            address = reinterpret_cast<sockaddr_in*>(entry->ifa_addr)->sin_addr;
        }
    }
    freeifaddrs(interfaces);
    return address;
}

// An accepted connection inherits the option from its listener.
int new_descriptor() {
    int descriptor = socket(AF_INET, SOCK_STREAM | FLAGS, 0);
    int enabled = 1;
    setsockopt(descriptor, IPPROTO_TCP, TCP_NODELAY, &enabled, sizeof enabled);
    return descriptor;
}

}  // namespace

Socket::~Socket() {
    if (*this) close(descriptor_);
}

Socket Socket::listen() {
    std::optional<in_addr> host = own_address();
    if (!host) return Socket();
    Socket listener(new_descriptor());
    sockaddr_in address{AF_INET, 0, *host, {}};
    if (bind(listener.descriptor_, reinterpret_cast<sockaddr*>(&address), sizeof address) != 0) return Socket();
    if (::listen(listener.descriptor_, SOMAXCONN) != 0) return Socket();
    return listener;
}

Socket Socket::connect(const sockaddr_in& address, const std::atomic<bool>& cancel) {
    Socket connection(new_descriptor());
    int result = ::connect(connection.descriptor_, reinterpret_cast<const sockaddr*>(&address), sizeof address);
    if (result != 0 && errno != EINPROGRESS) return Socket();
    if (!connection.wait(POLLOUT, cancel)) return Socket();
    int error = 0;
    socklen_t size = sizeof error;
    getsockopt(connection.descriptor_, SOL_SOCKET, SO_ERROR, &error, &size);
    return error ? Socket() : std::move(connection);
}

Socket Socket::accept(const std::atomic<bool>& cancel) const {
    return Socket(wait(POLLIN, cancel) ? accept4(descriptor_, nullptr, nullptr, FLAGS) : -1);
}

// The messages of a setup fit into the buffer of a new connection.
bool Socket::send(const void* data, size_t size) const {
    return ::send(descriptor_, data, size, MSG_NOSIGNAL) == static_cast<ssize_t>(size);
}

bool Socket::receive(void* data, size_t size, const std::atomic<bool>& cancel) const {
    for (size_t received = 0; received < size;) {
        if (!wait(POLLIN, cancel)) return false;
        ssize_t count = recv(descriptor_, static_cast<char*>(data) + received, size - received, 0);
        if (count <= 0) return false;
        received += count;
    }
    return true;
}

sockaddr_in Socket::address() const {
    sockaddr_in address{};
    socklen_t size = sizeof address;
    getsockname(descriptor_, reinterpret_cast<sockaddr*>(&address), &size);
    return address;
}

int Socket::release() { return std::exchange(descriptor_, -1); }

bool Socket::wait(short events, const std::atomic<bool>& cancel) const {
    pollfd request{descriptor_, events, 0};
    while (*this && !cancel) {
        if (poll(&request, 1, CANCEL_POLL_MILLISECONDS) > 0) return true;
    }
    return false;
}

}  // namespace rig
