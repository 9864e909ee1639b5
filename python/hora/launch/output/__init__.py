"""Forwarding of the ranks' output to the terminal and to files."""
