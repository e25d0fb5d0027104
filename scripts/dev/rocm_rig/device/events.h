// The driver's events, through which ROCr learns of finished work and of faults. Requests return 0 or an errno.
#pragma once

#include <cstdint>

#include <linux/kfd_ioctl.h>

namespace rig::events {

int create(kfd_ioctl_create_event_args& request);
int destroy(kfd_ioctl_destroy_event_args& request);
int set(kfd_ioctl_set_event_args& request);
int wait(kfd_ioctl_wait_events_args& request);

// An interrupt from the GPU.
void fire(uint32_t id);

}  // namespace rig::events
