"""Distributed samplers and data loaders, and prefetching on a background thread."""

from hora.data.async_loader import AsyncDataLoaderMixin, BaseDataLoader
from hora.data.elastic_sampler import ElasticSampler
from hora.data.loader import DistributedDataLoader
from hora.data.sampler import DistributedSampler

__all__ = [
    "AsyncDataLoaderMixin",
    "BaseDataLoader",
    "DistributedDataLoader",
    "DistributedSampler",
    "ElasticSampler",
]
