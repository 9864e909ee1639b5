"""Fault-tolerant (elastic) training for TensorFlow, compatible with Horovod's ``hvd.elastic``.

state = hvd.elastic.TensorFlowKerasState(model, optimizer, batch=0)

@hvd.elastic.run
def train(state):
...  # state.commit() after each step, or every few steps
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from hora.frameworks.tensorflow.errors import session_error
from hora.frameworks.tensorflow.normalization import warning_of_stale_statistics
from hora.keras.elastic import KerasState, ObjectState, State, VariableState, run

__all__ = ["ObjectState", "State", "TensorFlowKerasState", "TensorFlowState", "run"]


class TensorFlowKerasState(KerasState):
    """The state of a Keras model and its optimizer. Horovod's ``backend`` has no effect."""

    def __init__(
        self, model: Any, optimizer: Any = None, backend: Any = None, **kwargs: Any
    ) -> None:
        super().__init__(model, optimizer, **kwargs)


class TensorFlowState(VariableState):
    """The state of a list of variables. Each keyword argument becomes an attribute."""

    def __init__(
        self, variables: Iterable[Any] | None = None, session: None = None, **kwargs: Any
    ) -> None:
        if variables is None or session is not None:
            raise session_error("TensorFlowState with a session or without variables")
        self.variables = list(variables)
        super().__init__(**kwargs)

    def _broadcast_from(self, root: int) -> None:
        with warning_of_stale_statistics(self.variables):
            super()._broadcast_from(root)

    def _shared_variables(self) -> list[Any]:
        return self.variables
