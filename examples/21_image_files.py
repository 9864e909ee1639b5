"""Trains a small CNN on image files with random augmentation. Each file is decoded by one rank.

    horarun -np 2 python examples/21_image_files.py
    horarun -np 2 python examples/21_image_files.py --data-dir photos --size 64 --workers 4

--data-dir has one folder of images for each class. By default, the script writes scikit-learn's
digits to a temporary folder as PNG files. It needs Pillow.

The loop is that of one process, and sees whole batches. The images stay on the rank that has loaded
them, and only the labels and the model's results are exchanged. Each sample has its own seed, so
the results depend on the numbers of ranks and workers only by rounding errors.
"""

import argparse
import random
import statistics
import tempfile
from pathlib import Path

import hora.torch as hvd
import numpy
import torch
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, Dataset

SUFFIXES = {".bmp", ".jpeg", ".jpg", ".png", ".webp"}
TEST_EVERY = 5  # every fifth file belongs to the test set


class ImageFiles(Dataset):
    """Decodes an image to bytes of the shape [3, size, size], and returns it with its class."""

    def __init__(self, files: list[tuple[Path, int]], size: int, *, augments: bool) -> None:
        self.files, self.size, self.augments = files, size, augments

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        path, label = self.files[index]
        with Image.open(path) as file:
            image = file.convert("RGB").resize((self.size, self.size), Image.Resampling.BILINEAR)
        if self.augments:
            image = image.rotate(random.uniform(-10, 10), Image.Resampling.BILINEAR)
        return torch.from_numpy(numpy.array(image)).permute(2, 0, 1), label


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--data-dir", type=Path, help="directory with one folder for each class")
    parser.add_argument("--size", type=int, default=16, help="side of an image (%(default)s)")
    parser.add_argument("--epochs", type=int, default=4, help="number of epochs (%(default)s)")
    parser.add_argument(
        "--batch-size", type=int, default=64, help="global batch size (%(default)s)"
    )
    parser.add_argument(
        "--workers", type=int, default=0, help="loading processes of each rank (%(default)s)"
    )
    args = parser.parse_args()
    if min(args.size, args.epochs, args.batch_size) < 1 or args.workers < 0:
        parser.error("--size, --epochs and --batch-size must be positive, and --workers at least 0")
    return args


def write_digits(directory: Path) -> Path:
    from sklearn.datasets import load_digits

    digits = load_digits()
    for index, (pixels, label) in enumerate(zip(digits.data, digits.target, strict=True)):
        path = directory / str(label) / f"{index}.png"
        path.parent.mkdir(exist_ok=True)
        Image.fromarray((pixels.reshape(8, 8) * 15).astype(numpy.uint8)).save(path)
    return directory


def list_files(directory: Path) -> list[tuple[Path, int]]:
    """Returns each image with its class. They are sorted, because all ranks need the same order."""
    paths = sorted(each for each in directory.glob("*/*") if each.suffix.lower() in SUFFIXES)
    if len(paths) < 2:
        raise SystemExit(f"{directory} must have one folder of images for each class")
    labels = {name: label for label, name in enumerate(sorted({x.parent.name for x in paths}))}
    return [(each, labels[each.parent.name]) for each in paths]


def make_model(classes: int) -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(3, 16, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.AdaptiveAvgPool2d(4),
        nn.Flatten(),
        nn.Linear(32 * 4 * 4, classes),
    )


def train(files: list[tuple[Path, int]], args: argparse.Namespace) -> None:
    hvd.set_seed(0)
    train_files = [each for index, each in enumerate(files) if index % TEST_EVERY]
    train_set = ImageFiles(train_files, args.size, augments=True)
    test_set = ImageFiles(files[::TEST_EVERY], args.size, augments=False)
    train_loader = DataLoader(train_set, args.batch_size, shuffle=True, num_workers=args.workers)
    test_loader = DataLoader(test_set, args.batch_size, num_workers=args.workers)
    model = make_model(classes=files[-1][1] + 1)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    optimizer = hvd.wrap_optimizer(optimizer, model)
    model = hvd.data_parallel(model)
    train_loader = hvd.parallel_loader(train_loader, divided=0)
    test_loader = hvd.parallel_loader(test_loader, divided=0)

    for epoch in range(1, args.epochs + 1):
        losses = []
        for images, labels in train_loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(images / 255), labels)
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
        with torch.no_grad():
            correct = [model(images / 255).argmax(1) == labels for images, labels in test_loader]
        mean_loss, accuracy = statistics.fmean(losses), torch.cat(correct).float().mean().item()
        hvd.print_rank0(f"epoch {epoch}  loss {mean_loss:.4f}  test accuracy {accuracy:.1%}")


def main() -> None:
    args = parse_arguments()
    hvd.init()
    with tempfile.TemporaryDirectory() as temporary:
        train(list_files(args.data_dir or write_digits(Path(temporary))), args)


if __name__ == "__main__":
    main()
