// A fake libfabric for testing the choice of a provider, and closing. It moves no data.
//
// FAKE_FABRICS lists the fabrics of ENTRIES that exist. An endpoint's address names its entry and who chooses its keys.
// With FAKE_CLOSE_HANGS, closing an endpoint never returns. Its objects are never freed.
#include <cerrno>
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include <unistd.h>

#include "fabric_abi.h"

using namespace sft::fi;

namespace {

struct Entry {
    const char* provider;
    const char* fabric;
    const char* domain;
    uint32_t address_format;
    const char* node;
    int required_mode;
};

constexpr int BASIC = MR_VIRT_ADDR | MR_ALLOCATED | MR_PROV_KEY;
constexpr uint32_t IPV4 = 2;
constexpr uint32_t NOT_IP = 9;

// The worst come first. The modes are those in libfabric's verbs_info.c, efa_prov_info.c and cxip_info.c.
constexpr Entry ENTRIES[] = {
    {"verbs;ofi_rxd", "datagrams", "mlx5_0-dgram", NOT_IP, "", 0},
    {"tcp;ofi_rxm", "tcp", "eno1", IPV4, "front", 0},
    {"verbs;ofi_rxm", "verbs", "mlx5_7", SOCKADDR_IN6, "link-local", BASIC | MR_LOCAL},
    {"verbs;ofi_rxm", "verbs", "mlx5_0", IPV4, "fast0", BASIC | MR_LOCAL},
    {"verbs;ofi_rxm", "verbs", "mlx5_1", IPV4, "fast1", BASIC | MR_LOCAL},
    {"efa", "efa-direct", "efa_0-rdm", NOT_IP, "", BASIC | MR_LOCAL},
    {"efa", "efa", "efa_0-rdm", NOT_IP, "", BASIC},
    {"cxi", "cxi", "cxi0", NOT_IP, "", MR_ALLOCATED | MR_ENDPOINT | MR_PROV_KEY},
    {"cxi", "cxi", "cxi0", NOT_IP, "", MR_ALLOCATED | MR_ENDPOINT},
};

bool matches(const Entry& entry, const char* node, const Info& hints) {
    const char* provider = hints.fabric_attr->prov_name;
    if (std::strstr(std::getenv("FAKE_FABRICS"), entry.fabric) == nullptr) return false;
    if (provider != nullptr && std::strstr(entry.provider, provider) == nullptr) return false;
    if (node != nullptr && std::strcmp(node, entry.node) != 0) return false;
    if ((hints.caps & HMEM) != 0 && std::strcmp(entry.fabric, "tcp") != 0) return false;
    return (entry.required_mode & ~hints.domain_attr->mr_mode) == 0;
}

template <class... Arguments>
int succeed(Arguments...) {
    return 0;
}

int close_endpoint(Fid*) {
    while (std::getenv("FAKE_CLOSE_HANGS") != nullptr) pause();
    return 0;
}

int close_region(Fid*) {
    dprintf(STDOUT_FILENO, "key revoked\n");
    return 0;
}

Fid fid(int (*close)(Fid*) = succeed, void* context = nullptr) {
    return {0, context, new Ops{0, close, succeed, succeed}};
}

int get_name(Fid* endpoint, void* address, size_t* size) {
    const auto* info = static_cast<Info*>(endpoint->context);
    const char* keys = (info->domain_attr->mr_mode & MR_PROV_KEY) != 0 ? "provider" : "own";
    *size = std::snprintf(static_cast<char*>(address), *size, "%s %s %s", info->fabric_attr->name,
                          info->domain_attr->name, keys);
    return 0;
}

int open_endpoint(Domain*, Info* info, Endpoint** endpoint, void*) {
    *endpoint = new Endpoint{fid(close_endpoint, info), nullptr, new NameOps{0, nullptr, get_name}, nullptr, nullptr};
    return 0;
}

int open_addresses(Domain*, AddressesAttributes*, Addresses** addresses, void*) {
    *addresses = new Addresses{fid(), nullptr};
    return 0;
}

ssize_t read_nothing(Queue*, void*, size_t) { return -EAGAIN; }

int open_queue(Domain*, QueueAttributes*, Queue** queue, void*) {
    *queue = new Queue{fid(), new QueueOps{0, read_nothing, nullptr, nullptr}};
    return 0;
}

int open_region(Fid*, const RegionAttributes* attributes, uint64_t, Region** region) {
    *region = new Region{fid(close_region), nullptr, attributes->requested_key};
    return 0;
}

int open_domain(Fabric*, Info*, Domain** domain, void*) {
    auto* operations = new DomainOps{0, open_addresses, open_queue, open_endpoint};
    *domain = new Domain{fid(), operations, new RegionOps{0, nullptr, nullptr, open_region}};
    return 0;
}

}  // namespace

extern "C" {

Info* fi_dupinfo(const Info* original) {
    if (original != nullptr) return new Info(*original);
    auto* info = new Info{};
    info->ep_attr = new EndpointAttributes{};
    info->domain_attr = new DomainAttributes{};
    info->fabric_attr = new FabricAttributes{};
    return info;
}

int fi_getinfo(uint32_t, const char* node, const char*, uint64_t, const Info* hints, Info** found) {
    Info** next = found;
    for (const Entry& entry : ENTRIES) {
        if (!matches(entry, node, *hints)) continue;
        Info* info = fi_dupinfo(nullptr);
        info->addr_format = entry.address_format;
        info->fabric_attr->prov_name = strdup(entry.provider);
        info->fabric_attr->name = strdup(entry.fabric);
        info->domain_attr->name = strdup(entry.domain);
        info->domain_attr->mr_mode = entry.required_mode;
        *next = info;
        next = &info->next;
    }
    return next == found ? -ENODATA : 0;
}

void fi_freeinfo(Info*) {}

int fi_fabric(FabricAttributes*, Fabric** fabric, void*) {
    *fabric = new Fabric{fid(), new FabricOps{0, open_domain, nullptr, nullptr, nullptr, succeed}};
    return 0;
}

const char* fi_strerror(int error) { return std::strerror(error); }
}
