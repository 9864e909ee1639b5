"""The places that keep commits: memory, other hosts and disk."""
