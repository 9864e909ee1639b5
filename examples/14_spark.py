"""Prepares data with Spark and trains on it in Spark tasks.

    pip install pyspark pyarrow scikit-learn
    python examples/14_spark.py
    spark-submit --master yarn examples/14_spark.py hdfs:///digits

Spark writes the samples to the given folder, which all hosts must be able to read (default: a local
temporary folder). Then it starts one task per rank, and the ranks divide each batch.
"""

import sys
import tempfile

import hora.spark
import hora.torch as hvd
import torch
from pyarrow import parquet
from pyspark.sql import SparkSession
from pyspark.sql.functions import transform
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

RANKS = 2
EPOCHS = 5
BATCH_SIZE = 32


def prepare(session: SparkSession, folder: str) -> None:
    """Scales the pixels to [0, 1] and holds out a quarter of the samples for testing."""
    digits = load_digits()
    rows = zip(digits.data.tolist(), digits.target.tolist(), strict=True)
    table = session.createDataFrame(rows, "pixels array<double>, label long")
    table = table.withColumn("pixels", transform("pixels", lambda pixel: pixel / 16))
    for name, part in zip(("training", "test"), table.randomSplit([0.75, 0.25], 0), strict=True):
        part.write.mode("overwrite").parquet(f"{folder}/{name}")


def read(folder: str) -> TensorDataset:
    table = parquet.read_table(folder).to_pydict()
    return TensorDataset(torch.tensor(table["pixels"]), torch.tensor(table["label"]))


def train(folder: str) -> float:
    """Runs on each rank. Trains a digit classifier and returns its test accuracy."""
    hvd.init()
    hvd.set_seed(1)
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    optimizer = hvd.wrap_optimizer(optimizer, model)
    model = hvd.data_parallel(model)
    loader = DataLoader(read(f"{folder}/training"), BATCH_SIZE, shuffle=True)
    for _ in range(EPOCHS):
        for pixels, labels in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(pixels), labels).backward()
            optimizer.step()
    pixels, labels = read(f"{folder}/test").tensors
    return float((model(pixels).argmax(1) == labels).float().mean())


def main() -> None:
    session = SparkSession.builder.appName("digits").getOrCreate()
    with tempfile.TemporaryDirectory() as temp_dir:
        folder = sys.argv[1] if len(sys.argv) > 1 else temp_dir
        prepare(session, folder)
        accuracies = hora.spark.run(train, [folder], num_proc=RANKS)
    print(f"{RANKS} ranks: {accuracies[0]:.3f} of new digits classified correctly")
    session.stop()


if __name__ == "__main__":
    main()
