// TCP for the setup of a communicator. Each wait ends when `cancel` becomes true.
#pragma once
#include <netinet/in.h>

#include <atomic>
#include <cstddef>

namespace rig {

// Owns a descriptor. It is false if the operation that has created it failed.
class Socket {
  public:
    explicit Socket(int descriptor = -1) : descriptor_(descriptor) {}
    Socket(Socket&& other) : descriptor_(other.release()) {}
    ~Socket();

    // Listens on the first interface that NCCL_SOCKET_IFNAME names. Without that variable, it uses loopback.
    static Socket listen();
    static Socket connect(const sockaddr_in& address, const std::atomic<bool>& cancel);
    Socket accept(const std::atomic<bool>& cancel) const;

    bool send(const void* data, size_t size) const;
    bool receive(void* data, size_t size, const std::atomic<bool>& cancel) const;

    sockaddr_in address() const;
    int release();
    explicit operator bool() const { return descriptor_ >= 0; }

  private:
    bool wait(short events, const std::atomic<bool>& cancel) const;

    int descriptor_;
};

}  // namespace rig
