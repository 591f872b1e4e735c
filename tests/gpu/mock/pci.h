#pragma once

namespace mock_gpu {

// The PCI bus of GPU 0. NCCL looks a GPU up in /sys, where the low numbers belong to real devices of the machine.
constexpr int first_pci_bus = 0xE0;

}  // namespace mock_gpu
