"""The state that makes a Keras optimizer distributed, and its serialization.

Keras saves, loads and copies an optimizer through its config, and rejects unknown keys. The state
is therefore stored as a suffix of the config's name, which Keras ignores if hora is absent.
"""

from __future__ import annotations

import base64
import dataclasses
import json
import re
from collections.abc import Sequence
from typing import Any

from hora.errors import UsageError
from hora.frameworks.gradients import GradientOptions, path_of, variable_id
from hora.frameworks.replica_check import ArrayReplicaCheck

_ENCODED_NAME = re.compile(r"(.*)\.hora\.([\w-]+)")


class Distribution:
    """The options and local variables of one optimizer.

    Attributes:
        options: The arguments of ``DistributedOptimizer``.
        reduced: The identities of the variables whose gradients have been reduced but not yet
            applied. In a graph, this refers to the order of tracing.
        accumulator: For Keras 2, the sums of ``backward_passes_per_step`` gradients.
        backward_hooks: For the PyTorch backend, the hooks that start the next reduction.
        replica_check: The comparison of the weights across the ranks.
    """

    def __init__(self, options: GradientOptions, local_paths: Sequence[str] = ()) -> None:
        self.options = options
        self.reduced: frozenset[int] = frozenset()
        self.accumulator: Any = None
        self.backward_hooks: Any = None
        self.replica_check = ArrayReplicaCheck(options.process_set)
        self._local_variables: dict[int, Any] = {}
        self._saved_paths = list(local_paths)  # the local variables of a loaded optimizer

    def __reduce__(self) -> tuple[Any, ...]:
        # A copied optimizer updates copied variables, which share only their paths with the
        # originals.
        return Distribution, (self.options, self._local_paths())

    def register_local_var(self, variable: Any) -> None:
        """Excludes the gradient of a variable that differs between ranks from the reduction."""
        self._local_variables[variable_id(variable)] = variable

    def are_local(self, variables: Sequence[Any]) -> list[bool]:
        """Returns for each variable whether it is local."""
        for path in list(self._saved_paths):
            found = [each for each in variables if _is_same_path(path, path_of(each))]
            found = [each for each in found if path_of(each) == path] or found
            is_registered = any(variable_id(each) in self._local_variables for each in found)
            if len(found) > 1 and not is_registered:
                raise UsageError(
                    f"DistributedOptimizer: {len(found)} variables have the name '{path}' of a "
                    "saved local variable. Pass the right one to optimizer.register_local_var"
                )
            if found:
                self._saved_paths.remove(path)
                if not is_registered:
                    self.register_local_var(found[0])
        return [variable_id(variable) in self._local_variables for variable in variables]

    def update_options(self, options: GradientOptions) -> None:
        """Takes over the options that are not at their defaults."""
        self.options = dataclasses.replace(self.options, **options.non_defaults())
        self.replica_check = ArrayReplicaCheck(self.options.process_set)

    def encode_name(self, name: str) -> str:
        """Returns the optimizer's name with this state as a suffix that is a valid name scope."""
        text = json.dumps([self.options.to_config(), self._local_paths()], sort_keys=True)
        return f"{name}.hora.{base64.urlsafe_b64encode(text.encode()).decode().rstrip('=')}"

    def _local_paths(self) -> list[str]:
        return [*self._saved_paths, *map(path_of, self._local_variables.values())]


def decode_name(name: Any) -> tuple[str, Distribution] | None:
    """Returns the plain name and the state for a result of ``encode_name``, else None."""
    match = _ENCODED_NAME.fullmatch(name) if isinstance(name, str) else None
    if match is None:
        return None
    try:
        config, paths = json.loads(base64.urlsafe_b64decode(match[2] + "=="))
    except (TypeError, ValueError):  # The user chose this name.
        return None
    return match[1], Distribution(GradientOptions.from_config(config), paths)


def innermost(optimizer: Any) -> Any:
    """Returns the optimizer inside a ``LossScaleOptimizer``, or any other optimizer itself."""
    return getattr(optimizer, "inner_optimizer", optimizer)


def learning_rate_variable(optimizer: Any) -> Any:
    """Returns the variable of the learning rate, or None for a schedule or a legacy optimizer."""
    rate = getattr(innermost(optimizer), "_learning_rate", None)
    return rate if hasattr(rate, "assign") else None


def distribution_of(optimizer: Any) -> Distribution | None:
    """Returns the state of a distributed optimizer, which may be in a ``LossScaleOptimizer``."""
    return getattr(innermost(optimizer), "_hora_distribution", None)


def _is_same_path(first: str, second: str) -> bool:
    """Compares two paths. Loading a model can add or remove the names of the enclosing models."""
    return f"/{first}".endswith(f"/{second}") or f"/{second}".endswith(f"/{first}")
