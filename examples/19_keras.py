"""Trains a Keras model on handwritten digits, with any backend of Keras 3.

    pip install keras scikit-learn
    KERAS_BACKEND=torch horarun -np 2 python examples/19_keras.py

Each rank trains on its own shard. The global batch size does not depend on the number of ranks.
"""

import hora.keras as hvd
import keras
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

EPOCHS = 5
GLOBAL_BATCH_SIZE = 32


def main() -> None:
    hvd.init()
    pixels, labels = load_digits(return_X_y=True)
    train_x, test_x, train_y, test_y = train_test_split(pixels / 16, labels, random_state=0)
    # All ranks must take the same number of steps, so their shards have the same length.
    shard = slice(hvd.rank(), len(train_x) // hvd.size() * hvd.size(), hvd.size())

    model = keras.Sequential(
        [keras.Input((64,)), keras.layers.Dense(64, "relu"), keras.layers.Dense(10, "softmax")]
    )
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.05, momentum=0.9))
    model.compile(optimizer, "sparse_categorical_crossentropy", metrics=["accuracy"])
    model.fit(
        train_x[shard],
        train_y[shard],
        batch_size=max(1, GLOBAL_BATCH_SIZE // hvd.size()),
        epochs=EPOCHS,
        callbacks=[
            hvd.callbacks.BroadcastGlobalVariablesCallback(0),  # start from the same weights
            hvd.callbacks.MetricAverageCallback(),  # report the metrics of all shards
        ],
        verbose=2 if hvd.rank() == 0 else 0,
    )
    if hvd.rank() == 0:
        _, accuracy = model.evaluate(test_x, test_y, verbose=0)
        print(f"{hvd.size()} ranks: {accuracy:.3f} of new digits classified correctly")


if __name__ == "__main__":
    main()
