"""Gradient reduction during the backward pass."""
