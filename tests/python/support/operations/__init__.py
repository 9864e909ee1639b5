"""Inputs, reference results and observation of collective operations."""
