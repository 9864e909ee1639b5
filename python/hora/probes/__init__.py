"""Detection of this host's CPUs, GPUs, plugins and cgroup limits."""
