// The interface between the emulated CUDA runtime (cuda.cpp) and the emulated NCCL (nccl.cpp).

#pragma once

#include <cuda_runtime_api.h>

// Defined in cuda.cpp.

const void* identify(cudaStream_t stream);  // the same for all handles of the default stream
cudaError_t launch(cudaStream_t stream);
int owner_of(const void* place);  // the device whose memory this is, or -1
[[noreturn]] void block_forever();

// Defined in nccl.cpp. A transfer is a group of NCCL operations, and a holder is a stream or an event. A holder is
// complete when the transfers that precede it have been delivered or aborted.

void inherit_transfers(const void* holder, const void* source);
void forget_transfers(const void* holder);
bool has_transfers(const void* holder);
void deliver_transfers(const void* holder, bool waits_for_stalled);
void deliver_all_transfers();
