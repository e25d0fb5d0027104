// Checks src/fabric_abi.h against libfabric's headers at compile time.
#include <utility>

#include <rdma/fabric.h>
#include <rdma/fi_cm.h>
#include <rdma/fi_domain.h>
#include <rdma/fi_endpoint.h>
#include <rdma/fi_eq.h>
#include <rdma/fi_errno.h>
#include <rdma/fi_rma.h>

#include "fabric_abi.h"

namespace fi = sft::fi;

#define SAME(ours, field, theirs, name)                                               \
    static_assert(offsetof(fi::ours, field) == offsetof(theirs, name) &&              \
                      sizeof(fi::ours::field) == sizeof(std::declval<theirs>().name), \
                  #theirs "." #name)
#define SAMES(ours, theirs, name) SAME(ours, name, theirs, name)
#define VALUE(ours, theirs) static_assert(uint64_t{fi::ours} == static_cast<uint64_t>(theirs), #theirs)

SAMES(Ops, fi_ops, close);
SAMES(Ops, fi_ops, bind);
SAMES(Ops, fi_ops, control);
SAMES(Fid, fid, ops);
static_assert(sizeof(fi::Fid) == sizeof(fid));
SAMES(EndpointAttributes, fi_ep_attr, type);
SAMES(EndpointAttributes, fi_ep_attr, max_msg_size);
SAMES(DomainAttributes, fi_domain_attr, threading);
SAMES(DomainAttributes, fi_domain_attr, mr_mode);
SAMES(DomainAttributes, fi_domain_attr, mr_key_size);
SAMES(FabricAttributes, fi_fabric_attr, name);
SAMES(FabricAttributes, fi_fabric_attr, prov_name);
SAMES(DomainAttributes, fi_domain_attr, name);
SAMES(Info, fi_info, next);
SAMES(Info, fi_info, caps);
SAMES(Info, fi_info, mode);
SAMES(Info, fi_info, addr_format);
SAMES(Info, fi_info, ep_attr);
SAMES(Info, fi_info, domain_attr);
SAMES(Info, fi_info, fabric_attr);
SAMES(FabricOps, fi_ops_fabric, domain);
SAMES(FabricOps, fi_ops_fabric, trywait);
SAMES(Fabric, fid_fabric, ops);
SAMES(AddressesAttributes, fi_av_attr, flags);
static_assert(sizeof(fi::AddressesAttributes) == sizeof(fi_av_attr));
SAMES(AddressesOps, fi_ops_av, insert);
SAMES(Addresses, fid_av, ops);
SAMES(QueueAttributes, fi_cq_attr, format);
SAMES(QueueAttributes, fi_cq_attr, wait_obj);
static_assert(sizeof(fi::QueueAttributes) == sizeof(fi_cq_attr));
SAMES(QueueError, fi_cq_err_entry, op_context);
SAMES(QueueError, fi_cq_err_entry, err);
SAMES(QueueError, fi_cq_err_entry, err_data_size);
static_assert(sizeof(fi::QueueError) >= sizeof(fi_cq_err_entry));
SAMES(QueueOps, fi_ops_cq, read);
SAMES(QueueOps, fi_ops_cq, readerr);
SAMES(Queue, fid_cq, ops);
SAMES(Region, fid_mr, mem_desc);
SAMES(Region, fid_mr, key);
SAMES(RegionAttributes, fi_mr_attr, mr_iov);
SAMES(RegionAttributes, fi_mr_attr, access);
SAMES(RegionAttributes, fi_mr_attr, requested_key);
SAMES(RegionAttributes, fi_mr_attr, iface);
SAMES(RegionAttributes, fi_mr_attr, device);
static_assert(sizeof(fi::RegionAttributes) >= sizeof(fi_mr_attr));
SAMES(RegionOps, fi_ops_mr, regattr);
SAMES(DomainOps, fi_ops_domain, av_open);
SAMES(DomainOps, fi_ops_domain, cq_open);
SAMES(DomainOps, fi_ops_domain, endpoint);
SAMES(Domain, fid_domain, ops);
SAMES(Domain, fid_domain, mr);
SAMES(RemoteSegment, fi_rma_iov, len);
SAMES(RemoteSegment, fi_rma_iov, key);
SAMES(Message, fi_msg_rma, addr);
SAMES(Message, fi_msg_rma, context);
static_assert(sizeof(fi::Message) == sizeof(fi_msg_rma));
SAMES(MemoryOps, fi_ops_rma, writemsg);
SAMES(NameOps, fi_ops_cm, getname);
SAMES(Endpoint, fid_ep, cm);
SAMES(Endpoint, fid_ep, rma);

VALUE(RMA, FI_RMA);
VALUE(WRITE, FI_WRITE);
VALUE(REMOTE_WRITE, FI_REMOTE_WRITE);
VALUE(HMEM, FI_HMEM);
VALUE(REMOTE_COMM, FI_REMOTE_COMM);
VALUE(SOURCE, FI_SOURCE);
VALUE(TRANSMIT, FI_TRANSMIT);
VALUE(RECV, FI_RECV);
VALUE(COMPLETION, FI_COMPLETION);
VALUE(DELIVERY_COMPLETE, FI_DELIVERY_COMPLETE);
VALUE(CONTEXT, FI_CONTEXT);
VALUE(CONTEXT2, FI_CONTEXT2);
VALUE(MR_LOCAL, FI_MR_LOCAL);
VALUE(MR_VIRT_ADDR, FI_MR_VIRT_ADDR);
VALUE(MR_ALLOCATED, FI_MR_ALLOCATED);
VALUE(MR_PROV_KEY, FI_MR_PROV_KEY);
VALUE(MR_ENDPOINT, FI_MR_ENDPOINT);
VALUE(MR_HMEM, FI_MR_HMEM);
VALUE(THREAD_DOMAIN, FI_THREAD_DOMAIN);
VALUE(EP_RDM, FI_EP_RDM);
VALUE(GETWAIT, FI_GETWAIT);
VALUE(ENABLE, FI_ENABLE);
VALUE(WAIT_NONE, FI_WAIT_NONE);
VALUE(WAIT_FD, FI_WAIT_FD);
VALUE(CQ_FORMAT_CONTEXT, FI_CQ_FORMAT_CONTEXT);
VALUE(SOCKADDR, FI_SOCKADDR);
VALUE(SOCKADDR_IN6, FI_SOCKADDR_IN6);
VALUE(EAVAIL, FI_EAVAIL);

int main() { return 0; }
