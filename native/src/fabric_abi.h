// Declarations for the subset of libfabric's ABI that slurm-ft uses.
//
// Clusters often lack libfabric's development package, so the build does not need its headers. libfabric is called
// through function tables in its objects. Structs that libfabric allocates are declared only up to the last field used,
// since new versions only append to them. native/tests/fabric_check.cpp checks these declarations against the real
// headers.
#pragma once

#include <cstddef>
#include <cstdint>

#include <sys/types.h>
#include <sys/uio.h>

namespace sft::fi {

constexpr uint32_t VERSION = 1 << 16 | 9;  // the requested API version; 1.9 added FI_HMEM

// Capabilities and memory access flags.
constexpr uint64_t RMA = 1ULL << 2, WRITE = 1ULL << 9, REMOTE_WRITE = 1ULL << 13;
constexpr uint64_t HMEM = 1ULL << 47, REMOTE_COMM = 1ULL << 52, SOURCE = 1ULL << 57;
// For fi_writemsg and the binding of queues.
constexpr uint64_t TRANSMIT = 1ULL << 11, RECV = 1ULL << 10, COMPLETION = 1ULL << 24, DELIVERY_COMPLETE = 1ULL << 28;
// Modes in which a provider requires scratch space in each operation's context.
constexpr uint64_t CONTEXT = 1ULL << 59, CONTEXT2 = 1ULL << 52;

constexpr int MR_LOCAL = 1 << 2, MR_VIRT_ADDR = 1 << 4, MR_ALLOCATED = 1 << 5, MR_PROV_KEY = 1 << 6;
constexpr int MR_ENDPOINT = 1 << 9, MR_HMEM = 1 << 10;

constexpr int THREAD_DOMAIN = 3, EP_RDM = 3, GETWAIT = 5, ENABLE = 6;
constexpr int WAIT_NONE = 0, WAIT_FD = 3, CQ_FORMAT_CONTEXT = 1;
constexpr int SOCKADDR = 1, SOCKADDR_IN6 = 3;  // address formats, with SOCKADDR_IN between
constexpr int EAVAIL = 259;

struct Fid;
struct Ops {
    size_t size;
    int (*close)(Fid*);
    int (*bind)(Fid*, Fid*, uint64_t flags);
    int (*control)(Fid*, int command, void* argument);
};
// The common header of all libfabric objects.
struct Fid {
    size_t kind;
    void* context;
    Ops* ops;
};

struct EndpointAttributes {
    int type;
    uint32_t protocol, protocol_version;
    size_t max_msg_size;
};
struct DomainAttributes {
    void* domain;
    char* name;
    int threading, control_progress, data_progress, resource_mgmt, av_type, mr_mode;
    size_t mr_key_size;
};
struct FabricAttributes {
    void* fabric;
    char *name, *prov_name;
};
struct Info {
    Info* next;
    uint64_t caps, mode;
    uint32_t addr_format;
    size_t src_addrlen, dest_addrlen;
    void *src_addr, *dest_addr;
    Fid* handle;
    void *tx_attr, *rx_attr;
    EndpointAttributes* ep_attr;
    DomainAttributes* domain_attr;
    FabricAttributes* fabric_attr;
};

struct Domain;
struct Fabric;
struct FabricOps {
    size_t size;
    int (*domain)(Fabric*, Info*, Domain**, void* context);
    void *passive_ep, *eq_open, *wait_open;
    int (*trywait)(Fabric*, Fid** fids, int count);
};
struct Fabric {
    Fid fid;
    FabricOps* ops;
};

struct AddressesAttributes {
    int type, rx_ctx_bits;
    size_t count, ep_per_node;
    const char* name;
    void* map_addr;
    uint64_t flags;
};
struct Addresses;
struct AddressesOps {
    size_t size;
    int (*insert)(Addresses*, const void* address, size_t count, uint64_t* found, uint64_t flags, void* context);
};
struct Addresses {
    Fid fid;
    AddressesOps* ops;
};

struct QueueAttributes {
    size_t size;
    uint64_t flags;
    int format, wait_obj, signaling_vector, wait_cond;
    void* wait_set;
};
struct QueueError {
    void* op_context;
    uint64_t flags;
    size_t len;
    void* buf;
    uint64_t data, tag;
    size_t olen;
    int err, prov_errno;
    void* err_data;
    size_t err_data_size;
    uint64_t reserved[4];  // for fields that newer libraries add
};
struct Queue;
struct QueueOps {
    size_t size;
    ssize_t (*read)(Queue*, void* contexts, size_t count);
    void* readfrom;
    ssize_t (*readerr)(Queue*, QueueError*, uint64_t flags);
};
struct Queue {
    Fid fid;
    QueueOps* ops;
};

struct Region {
    Fid fid;
    void* mem_desc;
    uint64_t key;
};
struct RegionAttributes {
    const iovec* mr_iov;
    size_t iov_count;
    uint64_t access, offset, requested_key;
    void* context;
    size_t auth_key_size;
    uint8_t* auth_key;
    int iface;
    uint64_t device;
    uint64_t reserved[4];  // for fields that newer libraries add
};
struct RegionOps {
    size_t size;
    void *reg, *regv;
    int (*regattr)(Fid* domain, const RegionAttributes*, uint64_t flags, Region**);
};

struct Endpoint;
struct DomainOps {
    size_t size;
    int (*av_open)(Domain*, AddressesAttributes*, Addresses**, void* context);
    int (*cq_open)(Domain*, QueueAttributes*, Queue**, void* context);
    int (*endpoint)(Domain*, Info*, Endpoint**, void* context);
};
struct Domain {
    Fid fid;
    DomainOps* ops;
    RegionOps* mr;
};

struct RemoteSegment {
    uint64_t addr;
    size_t len;
    uint64_t key;
};
struct Message {
    const iovec* msg_iov;
    void** desc;
    size_t iov_count;
    uint64_t addr;
    const RemoteSegment* rma_iov;
    size_t rma_iov_count;
    void* context;
    uint64_t data;
};
struct MemoryOps {
    size_t size;
    void *read, *readv, *readmsg, *write, *writev;
    ssize_t (*writemsg)(Endpoint*, const Message*, uint64_t flags);
};
struct NameOps {
    size_t size;
    void* setname;
    int (*getname)(Fid*, void* address, size_t* size);
};
struct Endpoint {
    Fid fid;
    void* ops;
    NameOps* cm;
    void* msg;
    MemoryOps* rma;
};

using GetInfo = int(uint32_t version, const char* node, const char* service, uint64_t flags, const Info* hints, Info**);
using FreeInfo = void(Info*);
using DupInfo = Info*(const Info*);
using OpenFabric = int(FabricAttributes*, Fabric**, void* context);
using StrError = const char*(int);

#define SFT_FABRIC(_)        \
    _(GetInfo, fi_getinfo)   \
    _(FreeInfo, fi_freeinfo) \
    _(DupInfo, fi_dupinfo)   \
    _(OpenFabric, fi_fabric) \
    _(StrError, fi_strerror)

}  // namespace sft::fi
