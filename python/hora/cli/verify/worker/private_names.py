"""The private names of PyTorch that only this folder uses. Only the tests check that they exist.

tools/check_layers.py reads this list together with that of ``hora.torch_patches``.
"""

NAMES = [
    "torch._C._set_sdp_use_math",
    "torch._C._set_sdp_use_mem_efficient",
    "torch.Generator._cdata",
    "torch.Tensor._base",
    "torch._ops.HigherOrderOperator",
    "torch._ops.OpOverload()._schema",
    "torch.nn.modules.dropout._DropoutNd",
    "torch.utils._pytree.tree_map",
    "torch.utils.data._utils.fetch._IterableDatasetFetcher.fetch",
    "torch.utils.data._utils.fetch._MapDatasetFetcher.fetch",
    "torch.utils.data._utils.worker.WorkerInfo",
    "torch.utils.data._utils.worker._worker_info",
    "torch.utils.data.dataloader._SingleProcessDataLoaderIter",
    "torch.utils.data.dataloader._SingleProcessDataLoaderIter()._dataset_fetcher",
    "torch.utils.data.dataloader._SingleProcessDataLoaderIter()._sampler_iter",
]
