"""Trains a Keras model, in a single process or on each of several ranks."""

import json
import sys

import hora.keras as hvd
import keras
import numpy

SAMPLES = 32
BATCH = 8


def main(folder: str) -> None:
    hvd.init()
    keras.utils.set_random_seed(hvd.rank())
    layers = [keras.Input((4,)), keras.layers.Dense(3, "tanh"), keras.layers.Dense(1)]
    model = keras.Sequential(layers)
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.05, momentum=0.9)), loss="mse")
    inputs = numpy.random.default_rng(1).normal(size=(SAMPLES, 4)).astype("float32")
    shard = inputs[hvd.rank() :: hvd.size()]
    history = model.fit(
        shard,
        (shard**2).sum(1, keepdims=True),
        BATCH // hvd.size(),
        epochs=3,
        shuffle=False,
        verbose=0,
        callbacks=[
            hvd.callbacks.BroadcastGlobalVariablesCallback(0),
            hvd.callbacks.MetricAverageCallback(),
        ],
    )
    weights = numpy.concatenate([array.flatten() for array in model.get_weights()])
    model.save(f"{folder}/{hvd.rank()}.{hvd.size()}.keras")
    with open(f"{folder}/{hvd.rank()}.{hvd.size()}.json", "w") as file:
        json.dump({"weights": weights.tolist(), "loss": history.history["loss"]}, file)


if __name__ == "__main__":
    main(sys.argv[1])
