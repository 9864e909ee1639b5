"""Emulated hosts, their traffic, and the ranks of the tests that use them."""
