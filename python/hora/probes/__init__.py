"""Detection of the GPUs and plugins that are available on this host."""
