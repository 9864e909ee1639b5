"""Explains why a running job is slow or stuck, from the reports of its ranks."""
