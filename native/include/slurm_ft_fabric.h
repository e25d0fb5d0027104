/* C API of libslurm_ft_fabric.so: one-sided writes into another process's memory through libfabric.
 *
 * The receiver opens a port, exposes memory, and sends its address and memory keys to the sender out of band. Peers can
 * write only to exposed memory and only while the port is open. They cannot read anything.
 *
 * Status codes, errors and handles work as in slurm_ft_native.h. This library also exports sft_abi, sft_platform and
 * sft_last_error. All functions are thread-safe. */
#ifndef SLURM_FT_FABRIC_H
#define SLURM_FT_FABRIC_H

#include "slurm_ft_native.h"

#ifdef __cplusplus
extern "C" {
#endif

enum sft_fabric_kind { SFT_FABRIC_HOST = 0, SFT_FABRIC_CUDA = 1, SFT_FABRIC_ROCM = 2 };

/* The remote address and key that a peer needs to write to exposed memory. */
typedef struct sft_fabric_remote {
    uint64_t address;
    uint64_t key;
} sft_fabric_remote;

/* A byte range that is contiguous in both the sender and the receiver. */
typedef struct sft_fabric_segment {
    uint64_t source; /* in memory that sft_fabric_lend has registered */
    uint64_t bytes;
    uint64_t address;
    uint64_t key;
} sft_fabric_segment;

/* provider: a libfabric provider name, or "" for cxi, efa, verbs or else any inter-node provider. node: the name or
 * address at which peers reach this node, for IP-based providers, optionally followed by network cards in order of
 * preference, each after a space. gpu: whether GPU memory will be registered. */
SFT_API int sft_fabric_open(const char* provider, const char* node, int gpu, uint64_t* port);
/* Copies the full provider name, which a peer needs to open the same provider. */
SFT_API int sft_fabric_provider(uint64_t port, char* text, size_t size);
/* Copies the port's address. size is the buffer capacity on input and the address length on output. */
SFT_API int sft_fabric_address(uint64_t port, uint8_t* address, size_t* size);
/* Registers memory that peers may write to, and starts a progress thread for providers that need one. Memory registered
 * here or with sft_fabric_lend must stay allocated until the port is closed. */
SFT_API int sft_fabric_expose(uint64_t port, uint64_t address, uint64_t bytes, int kind, int device,
                              sft_fabric_remote* remote);
/* Registers memory to write from. */
SFT_API int sft_fabric_lend(uint64_t port, uint64_t address, uint64_t bytes, int kind, int device);
SFT_API int sft_fabric_connect(uint64_t port, const uint8_t* address, size_t size, uint64_t* peer);
/* Blocks until the data is in the peer's memory. After SFT_TIMEOUT, data may still arrive until the port is closed. */
SFT_API int sft_fabric_write(uint64_t port, uint64_t peer, const sft_fabric_segment* segments, int count,
                             int milliseconds);
/* No registered memory is accessed after this succeeds. Writes in other threads fail with SFT_ABORTED. After
 * SFT_TIMEOUT, the handle is invalid and closing continues in the background: never free or reuse that memory. */
SFT_API int sft_fabric_close_within(uint64_t port, int milliseconds);
/* The same with a limit of 10 s. */
SFT_API int sft_fabric_close(uint64_t port);

#ifdef __cplusplus
}
#endif

#endif
