"""Demonstrates the three basic collectives: allreduce, allgather and broadcast.

    horarun -np 2 python examples/01_hello.py

Every rank runs this script with its own inputs, and all ranks get the same results.
"""

import hora.torch as hvd
import torch


def main() -> None:
    hvd.init()
    rank, size = hvd.rank(), hvd.size()

    # allreduce computes the sum (or mean, min, max, product) of one tensor per rank.
    tensor = torch.tensor([1.0, 10.0]) * (rank + 1)
    total = hvd.allreduce(tensor, op=hvd.Sum)
    print(f"rank {rank} of {size}: input {tensor.tolist()}, sum {total.tolist()}")

    # allgather concatenates the tensors of all ranks. Their first dimensions may differ.
    rows = torch.full((rank + 1, 2), rank)
    print(f"rank {rank} of {size}: gathered {hvd.allgather(rows).tolist()}")

    # broadcast copies a tensor from the root rank to all other ranks.
    value = torch.tensor([42 if rank == 0 else -1])
    hvd.broadcast_(value, root_rank=0)
    print(f"rank {rank} of {size}: received {value.item()} from rank 0")


if __name__ == "__main__":
    main()
