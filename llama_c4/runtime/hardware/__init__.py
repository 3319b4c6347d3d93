"""Query and configure the machine: CPU cores, memory, cgroups, MKL and the NVIDIA driver."""
