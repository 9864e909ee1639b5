"""A Spark job that runs on a thread of the driver and can be cancelled."""

from __future__ import annotations

import secrets
from concurrent.futures import Future
from typing import Any


class BackgroundJob:
    """Collects an RDD. ``result`` receives the elements, or Spark's error."""

    def __init__(self, rdd: Any) -> None:
        from pyspark import InheritableThread

        self.result: Future[list[Any]] = Future()
        self._context = rdd.context
        self._tag = f"hora-{secrets.token_hex(8)}"
        InheritableThread(self._collect, args=[rdd], daemon=True).start()

    def cancel(self) -> None:
        """Asks Spark to kill the tasks. Does nothing if the job has finished."""
        if not self.result.done():
            self._context.cancelJobGroup(self._tag)

    def _collect(self, rdd: Any) -> None:
        try:
            self._context.setJobGroup(self._tag, "hora", interruptOnCancel=True)
            self.result.set_result(rdd.collect())
        except Exception as error:
            self.result.set_exception(error)
