"""An elastic loop whose collectives run in a compiled function, while rank 2 is lost for good.

Usage: wrapped_error_program.py FOLDER FRAMEWORK

Each step adds the number of ranks to the total. The result of an allgather counts them, so the
compiled function has a shape that depends on the size.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import hora
import hora.elastic
import numpy
from hora.elastic.state import BaseObjectState

FOLDER = sys.argv[1]


def compile_step(framework: str) -> Callable[[Any], Any]:
    if framework == "jax":
        import jax

        def step(total: Any) -> Any:
            large = jax.numpy.ones((256, 256))  # JAX runs only a large program asynchronously
            return total + hora.allgather((large @ large)[:1, 0] / 256).sum()

        return jax.jit(step)
    if framework == "tensorflow":
        import hora.tensorflow as hvd
        import tensorflow as tf

        return tf.function(lambda total: total + tf.reduce_sum(hvd.allgather(tf.ones(1))))
    import torch
    from hora.torch import allreduce

    def add_ones(total: Any) -> Any:
        return total + allreduce(torch.ones(()), op=hora.Sum)

    compiled = torch.compile(add_ones, backend="aot_eager", fullgraph=True)
    return lambda total: compiled(torch.as_tensor(total))


def wait_for_peers() -> None:
    """Waits until the next collective of the other ranks is that of the compiled function."""
    while not all(Path(FOLDER, f"{rank}.3").exists() for rank in (0, 1)):
        time.sleep(0.01)


@hora.elastic.run
def train(state: Any, step: Callable[[Any], Any]) -> None:
    while state.step < 6:
        if state.step == 3 and hora.rank() == 2:
            wait_for_peers()
            os.kill(os.getpid(), signal.SIGKILL)
        Path(FOLDER, f"{hora.rank()}.{state.step}").touch()
        state.total = step(state.total)
        state.step += 1
        state.commit()


def main() -> None:
    marker = Path(FOLDER, f"started{os.environ['RANK']}")
    if marker.exists():
        signal.pause()  # the replacement never joins
    marker.touch()
    hora.init()
    state = BaseObjectState(step=0, total=numpy.float32(0))
    train(state, compile_step(sys.argv[2]))
    print(f"total {float(state.total):g}")


if __name__ == "__main__":
    main()
