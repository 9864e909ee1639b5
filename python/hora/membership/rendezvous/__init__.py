"""Rendezvous of the ranks through a bootstrap store."""
