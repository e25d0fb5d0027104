// Names that torch.utils.hipify does not translate. An entry is harmless if a later hipify translates the name.
// tests/gpus/native/test_hipify.py checks this list against the generated HIP sources.
#pragma once

#ifdef USE_ROCM
#define cuDeviceTotalMem hipDeviceTotalMem
#define cuMemGetHandleForAddressRange hipMemGetHandleForAddressRange
#define CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD hipMemRangeHandleTypeDmaBufFd
#define CUmemRangeHandleType hipMemRangeHandleType
#define CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED hipDeviceAttributeVirtualMemoryManagementSupported
#endif
