"""Runs input pipelines on a separate job with the tf.data service, as Horovod does."""

__all__: list[str] = []
