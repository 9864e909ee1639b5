"""Trains a small CNN on GPUs. This is a plain Horovod script, which does not mention hora.

    horarun --horovod -np 4 python examples/17_horovod_gpu.py
    horarun --horovod -H host1:4,host2:4 -np 8 python examples/17_horovod_gpu.py

The dataset (1797 images of handwritten digits) ships with scikit-learn, so nothing is downloaded.
"""

import argparse

import horovod.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

TRAINING_IMAGES = 1536


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--epochs", type=int, default=5, help="number of epochs (%(default)s)")
    parser.add_argument("--batch-size", type=int, default=32, help="per GPU (%(default)s)")
    parser.add_argument("--fp16-allreduce", action="store_true", help="send 16-bit gradients")
    parser.add_argument("--checkpoint", help="a file in which rank 0 saves the trained model")
    return parser.parse_args()


def accuracy_of(model: nn.Module, images: torch.Tensor, labels: torch.Tensor) -> float:
    """Evaluates a part of the images on each rank, and returns the accuracy on all of them."""
    own = slice(hvd.rank(), None, hvd.size())
    model.eval()
    with torch.no_grad():
        correct = (model(images[own].cuda()).argmax(1) == labels[own].cuda()).sum()
    return hvd.allreduce(correct, name="correct", op=hvd.Sum).item() / len(labels)


def main() -> None:
    args = parse_arguments()
    hvd.init()
    torch.cuda.set_device(hvd.local_rank())
    torch.manual_seed(0)

    digits = load_digits()
    images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
    labels = torch.tensor(digits.target)
    dataset = TensorDataset(images[:TRAINING_IMAGES], labels[:TRAINING_IMAGES])
    sampler = DistributedSampler(dataset, num_replicas=hvd.size(), rank=hvd.rank())
    loader = DataLoader(dataset, args.batch_size, sampler=sampler, pin_memory=True)

    model = nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(256, 10)
    ).cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05 * hvd.size(), momentum=0.9)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    compression = hvd.Compression.fp16 if args.fp16_allreduce else hvd.Compression.none
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), compression)

    for epoch in range(args.epochs):
        model.train()
        sampler.set_epoch(epoch)
        for inputs, targets in loader:
            optimizer.zero_grad()
            outputs = model(inputs.cuda(non_blocking=True))
            nn.functional.cross_entropy(outputs, targets.cuda(non_blocking=True)).backward()
            optimizer.step()
        accuracy = accuracy_of(model, images[TRAINING_IMAGES:], labels[TRAINING_IMAGES:])
        if hvd.rank() == 0:
            print(f"epoch {epoch + 1}: test accuracy {accuracy:.3f}")

    if args.checkpoint and hvd.rank() == 0:
        torch.save(model.state_dict(), args.checkpoint)


if __name__ == "__main__":
    main()
