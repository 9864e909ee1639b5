"""Starting jobs on this host, and waiting for them."""
