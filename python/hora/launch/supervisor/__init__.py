"""Processes that clean up after the launcher and let a new launcher adopt a job."""
