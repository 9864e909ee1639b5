"""Counts the elements in which fused and separate allreduces differ.

Timing decides which asynchronous calls are fused. This program runs both extremes.
"""

import hora.torch as hvd
import torch


def differing(case, **options):
    generator = torch.Generator().manual_seed(hvd.rank())
    shapes = [(331, 307), (3, 5), (332, 307), (40, 30), (333, 307), (334, 307)]
    dtype = torch.float64 if case == "Adasum" else torch.float32
    count = 0
    for _ in range(3):  # later steps depend on the residuals
        tensors = [torch.randn(shape, generator=generator, dtype=dtype) for shape in shapes]
        fused = hvd.grouped_allreduce(tensors, name=case, **options)
        for index, tensor in enumerate(tensors):
            separate = hvd.allreduce(tensor, name=f"{case}, tensor {index}", **options)
            count += int((separate != fused[index]).sum())
    return count


hvd.init()
for case, options in {
    "plain": {},
    "BF16": {"compression": hvd.BF16(min_numel=1)},
    "Int8": {"compression": hvd.Int8(min_numel=1)},
    "TopK": {"compression": hvd.TopK(share=0.1, min_numel=1)},
    "Adasum": {"op": hvd.Adasum},
}.items():
    count = differing(case, **options)
    if hvd.rank() == 0:
        print(f"{case}: {count} elements differ")
