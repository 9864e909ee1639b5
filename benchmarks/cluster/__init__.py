"""Many hosts on one machine, for tests and benchmarks. Requires root."""
