"""Starting, monitoring and terminating the rank processes of one host."""
