// What the stand-in for libcudart offers to the other parts of the rig.
#pragma once
#include <cuda_runtime_api.h>

#include <functional>
#include <string>

namespace rig {

using Kernel = std::function<void()>;

// Whether a kernel may run in the thread that launches it, which saves two context switches.
enum class Start { AT_ONCE_IF_IDLE, QUEUED };

// Adds a kernel to a stream. One that can block must be QUEUED.
cudaError_t launch(cudaStream_t stream, Kernel kernel, Start start = Start::AT_ONCE_IF_IDLE);
// Returns whether a kernel that is launched now would run in the caller.
bool runs_at_once(cudaStream_t stream);
bool is_capturing(cudaStream_t stream);

// Returns the address at which a kernel reaches `pointer`. The host crashes if it reads a device address itself.
char* kernel_address(const void* pointer);

// Returns the number that this thread's GPU has on its node, whatever CUDA_VISIBLE_DEVICES says.
int physical_device();

// Adds the enclosing call to the timeline, if one is being recorded. That hides the calls which it makes itself.
class Recorded {
  public:
    Recorded(const char* kind, cudaStream_t stream, long value = 0);
    ~Recorded();
    bool is_shown() const { return is_shown_; }

    long value;
    std::string text;

  private:
    const char* kind_;
    cudaStream_t stream_;
    bool is_shown_;
    long host_nanoseconds_ = 0;
};

// Returns the number in an environment variable.
long setting(const char* name, long otherwise = 0);

// Writes a line to stderr.
void log(const std::string& message);
// Logs that the rig lacks something, so that the program's results cannot be trusted. This fails a test.
void gap(const std::string& message);
// Logs that the program has done something that a GPU would not tolerate. This fails a test.
void violation(const std::string& message);

}  // namespace rig
