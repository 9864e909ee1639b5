"""The parameters of the steps after an optimizer's first, which are equal in all runs.

Initial values are often special. A matrix of zeros gives all samples the same result, and blocks
the gradients of the layers before it, so it hides their mistakes. A real update would end that,
but would also amplify the rounding errors of the gradients.
"""

from __future__ import annotations

import math

import numpy
import torch

_CHANGE = 0.25  # the largest relative change of an element
_NEARLY_ZERO = 1e-3  # an initial value such as the 1e-6 of LayerScale has the effect of zero


def perturb(parameter: torch.Tensor, seed: tuple[int, int]) -> None:
    """Changes a parameter in place, by numbers that depend only on ``seed`` and its shape.

    The elements keep their signs, and the zeros of a mask stay. A parameter that is nearly zero as
    a whole gets values of the usual size for a layer with its number of inputs.
    """
    values = parameter.data
    if type(values) is not torch.Tensor or values.layout is not torch.strided or not values.numel():
        return
    uniform = numpy.random.default_rng(seed).random(values.numel(), numpy.float32)
    change = torch.from_numpy(uniform).sub_(0.5).mul_(2 * _CHANGE).view(values.shape).to(values)
    if values.abs().max() < _NEARLY_ZERO:
        values.add_(change / math.sqrt(math.prod(values.shape[1:])))
    else:
        values.mul_(change.add_(1))
