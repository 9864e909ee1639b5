"""Copies the result of an operation from its staging buffers into the caller's tensors."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch


@contextmanager
def hidden_from_torch() -> Iterator[None]:
    """Hides hora's own tensor operations from autograd, autocast, tracers and subclasses."""
    state: Any = torch._C
    with (
        torch.no_grad(),
        state._DisableAutocast(),
        state._DisableFuncTorch(),
        state._DisableTorchDispatch(),
        state.DisableTorchFunction(),
    ):
        yield


@contextmanager
def use_stream(stream: torch.cuda.Stream) -> Iterator[None]:
    """Makes ``stream`` and its device current.

    On exit, ``torch.cuda.stream`` alone selects the thread's previous device. On a new thread, that
    creates a context on GPU 0.
    """
    with torch.cuda.device(stream.device), torch.cuda.stream(stream):
        yield


def fill(output: torch.Tensor, result: torch.Tensor) -> None:
    """Copies ``result`` into ``output``. As in other backends, its version is unchanged."""
    if result.is_cuda:
        result.record_stream(torch.cuda.current_stream(result.device))
    with torch.inference_mode(output.is_inference()):
        output.data.copy_(result.reshape(output.shape), non_blocking=output.is_cuda)


class OutputCopy:
    """Runs ``write`` once, on the CUDA stream that was current at the call. Thread-safe."""

    def __init__(self, write: Callable[[Any], None], outputs: Sequence[torch.Tensor]) -> None:
        """``write`` takes the output that the engine allocated, or None."""
        self._write: Callable[[Any], None] | None = write
        self._lock = threading.Lock()
        self._error: Exception | None = None
        is_cuda = bool(outputs) and outputs[0].is_cuda
        self._stream = torch.cuda.current_stream(outputs[0].device) if is_cuda else None
        self._event: Any = None  # recorded after the copy

    def __call__(self, received: Any) -> bool:
        """Writes the outputs, at most once. Returns whether the GPU has finished too.

        Requires that the current stream waits for the operation. Makes it wait for the copy too.
        """
        with self._lock:
            if self._write is not None:
                self._run(self._write, received)
                self._write = None
        if self._stream is None or self._event is None:
            return True
        torch.cuda.current_stream(self._stream.device).wait_event(self._event)
        return bool(self._event.query())

    @property
    def has_run(self) -> bool:
        """Whether ``write`` has been called, as it has after a synchronous collective."""
        return self._write is None

    def raise_error(self) -> None:
        """Raises the exception of ``write``, if any."""
        if self._error is not None:
            raise self._error

    def _run(self, write: Callable[[Any], None], received: Any) -> None:
        try:
            with hidden_from_torch():
                if self._stream is None:
                    write(received)
                    return
                self._stream.wait_stream(torch.cuda.current_stream(self._stream.device))
                with use_stream(self._stream):
                    write(received)
                self._event = self._stream.record_event()
        except Exception as error:
            self._error = error
