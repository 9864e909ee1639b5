"""``hvd.data_parallel``, which divides the call of a model among the ranks."""
