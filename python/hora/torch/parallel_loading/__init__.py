"""``parallel_loader``: the ranks divide the loading, and the loop sees whole batches."""
