"""PyTorch classes from release 0.1, loaded on demand."""
