"""Rank discovery and rendezvous under every supported launcher. ``detect`` is the entry point."""
