"""``wrap_loader``, which divides the batches of a script's own ``DataLoader`` among the ranks."""
