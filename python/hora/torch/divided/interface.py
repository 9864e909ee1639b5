"""``data_parallel``. Pickles of divided modules refer to that function by name."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast, overload

from torch import nn

from hora import runtime
from hora._internal import script_warnings
from hora.errors import UsageError
from hora.membership.detect import is_elastic
from hora.torch.divided.arguments.fields import without_fields
from hora.torch.divided.call import Call, Function, start_call
from hora.torch.divided.gradients.backward import patch_engine
from hora.torch.divided.history import History
from hora.torch.divided.layers import add_layers_of
from hora.torch.divided.module import DividedContainer, DividedModule
from hora.torch.divided.options import (
    UNSTATED_DIMS,
    Dims,
    MaskSource,
    Names,
    Options,
    Shares,
    Signature,
)
from hora.torch.divided.tracing import GRAPH_BREAK_REASON
from hora.torch.parts.divided_field import DividedField
from hora.torch_patches.dynamo import never_compile_frame

__all__ = ["data_parallel"]

Divided = TypeVar("Divided", bound=Callable[..., Any])

# The parameters of nn.DataParallel, each with its replacement.
_REPLACEMENTS = {
    "module": "Pass the module as the first argument, without its name",
    "device_ids": (
        "Remove it, and start one rank per GPU with `horarun -np N python train.py`. "
        "CUDA_VISIBLE_DEVICES selects the GPUs"
    ),
    "output_device": "Remove it, because each rank gets the results on its own device",
    "dim": "Pass in_dims={value!r}, out_dims={value!r} instead",
}


def _rejecting_options_of_nn_data_parallel(function: Divided) -> Divided:
    """Makes ``function`` name the replacements of the arguments of ``nn.DataParallel``."""

    @functools.wraps(function)
    def checked(*args: Any, **kwargs: Any) -> Any:
        given = dict(list(zip(_REPLACEMENTS, args, strict=False))[1:]) | kwargs
        faults = [
            f"{name} is an argument of nn.DataParallel. {remedy.format(value=given[name])}"
            for name, remedy in _REPLACEMENTS.items()
            if name in given
        ]
        if faults:
            raise UsageError(f"data_parallel: {'. '.join(faults)}")
        return function(*args, **kwargs)

    return cast(Divided, checked)


@overload
def data_parallel(
    function: Divided,
    *,
    in_dims: Dims = ...,
    out_dims: Dims = ...,
    mask: MaskSource | Sequence[MaskSource] | None = ...,
    padded: Names = ...,
    padded_results: Names | bool = ...,
    pieces: int | None = ...,
    shares: Shares | None = ...,
    stride: int | Sequence[int] = ...,
) -> Divided: ...
@overload
def data_parallel(
    *,
    in_dims: Dims = ...,
    out_dims: Dims = ...,
    mask: MaskSource | Sequence[MaskSource] | None = ...,
    padded: Names = ...,
    padded_results: Names | bool = ...,
    pieces: int | None = ...,
    shares: Shares | None = ...,
    stride: int | Sequence[int] = ...,
) -> Callable[[Divided], Divided]: ...
@_rejecting_options_of_nn_data_parallel
def data_parallel(
    function: Any = None,
    *,
    in_dims: Dims = UNSTATED_DIMS,
    out_dims: Dims = 0,
    mask: MaskSource | Sequence[MaskSource] | None = None,
    padded: Names = (),
    padded_results: Names | bool = False,
    pieces: int | None = None,
    shares: Shares | None = None,
    stride: int | Sequence[int] = 1,
) -> Any:
    """Returns a module or function whose call divides the rows of its arguments among the ranks.

    Every rank passes the whole batch, and gets what the undivided call would return. ``backward()``
    and ``torch.autograd.grad`` give the gradients of one process, and are collective too. The
    function must treat its rows independently, take them as arguments, and return all that the
    script uses. It combines rows with ``batch_mean`` and ``batch_sum``.

    The call is collective. Inside it, each rank draws its own random numbers from PyTorch, NumPy
    and ``random``: from the global generators, and from those among the arguments, unless
    ``in_dims`` gives them None. Other generators stay shared. If the function raises on one rank,
    all ranks raise. The function runs undivided before ``init()``, inside another divided call,
    under the transforms of ``torch.func`` or forward-mode differentiation, and in
    ``torch.jit.trace`` and ``torch.export``.

    The result for a module has the attributes and the ``state_dict`` keys of the original. Its
    attribute ``module`` and its other methods run undivided. Its ``load_state_dict`` also accepts
    the keys of ``nn.DataParallel``. Without ``function``, the result is a decorator.

    Lists, tuples, mappings, namedtuples and dataclasses are containers, whose tensors and NumPy
    arrays are divided and joined. A result that cannot be joined, such as a cache, a tensor
    without the rows of its part or a loss that differs between the ranks, raises when the script
    uses it. Every rank gets a list without arrays whole. If it has had one item per row in every
    call, pairing it with the rows raises, as does any reading of more than four numbers or strings:
    pass ``Samples``, or None in ``in_dims``.

    Args:
        function: A module, or any other callable.
        in_dims: The dimension of the rows in the arguments, or None for an argument without rows.
            A tuple has one item for each positional parameter. A dict has items for the names of
            parameters, keys or fields, and all others have the dimension 0. Both may be nested.
            Unless it is stated, the first call raises if it divides the time of a recurrent or
            attention layer. If sizes coincide, that call runs the function again up to the layer.
        out_dims: The same for the results. A result with None must be equal on all ranks.
        mask: The name of the argument that is nonzero for real positions, or a function of the
            arguments that returns such a mask of shape ``[rows, positions]`` or the rows' lengths.
            In a shape of attention, such as ``[rows, 1, 1, positions]``, the positions are last.
            It states that padding does not change a row's result. hora then sorts the rows by
            length, removes surplus padding on the right, and gives the ranks equal costs. A list
            gives several masks, as for a source and a target. ``padded`` and ``padded_results``
            then have one item for each mask, and a row's cost is the sum over the masks.
        padded: The names of the other arguments with one value per position. The positions are
            the first dimension besides the rows. A dict gives other dimensions for each name,
            as in ``{"features": 2, "causal": (2, 3)}``.
        padded_results: The same for the results, which are padded again with zeros. A tuple's items
            have their index as a name, and True names all results. A result may have one position
            less than the mask. ``{"logits": {"dim": 1, "fill": -math.inf}}`` gives a dimension, a
            fill value or both, and the name ``...`` stands for all other results.
        pieces: The most calls of the function on each rank, each with rows of similar lengths. By
            default, their cost decides on CPUs, and a GPU gets one piece.
        shares: The proportions of the ranks' parts, as one number per rank. ``"auto"`` derives them
            from each rank's own time in a training step, up to twice the equal share.
        stride: The number of the mask's positions that make one position of the model, such as 320
            audio samples for wav2vec2. It affects only the costs. A list has one for each mask.

    Raises:
        UsageError: An option is invalid. A call raises it if its arguments have different numbers
            of rows, or if ``mask`` cuts labels.
        MismatchError: In a call, the ranks' arguments, parameters or persistent buffers differ, or
            their losses outside an earlier call.
    """
    options = Options(
        in_dims, out_dims, mask, padded, padded_results, pieces, shares, stride, set()
    )
    options.check()
    if isinstance(shares, (list, tuple)) and is_elastic():
        script_warnings.warn(
            f"data_parallel: shares fits only {len(shares)} ranks, so this elastic job ends with "
            'an error if it shrinks or grows. Pass shares="auto"'
        )
    if runtime.is_initialized() and runtime.size() > 1:
        patch_engine()  # a pass with create_graph=True may precede the first call
    rebuild = functools.partial(data_parallel, **options.keywords())
    if function is None:
        return rebuild
    if not callable(function):
        raise UsageError(
            f"data_parallel: the first argument is a {type(function).__name__}. Pass the model, or "
            "a function of the batch"
        )
    if not isinstance(function, nn.Module):
        return _divide(options, [], function)
    module = function.module if isinstance(function, DividedModule) else function
    assert isinstance(module, nn.Module)
    add_layers_of(module)
    kind = DividedContainer if hasattr(module, "__getitem__") else DividedModule
    return kind(module, functools.partial(_divide, options, [module]), rebuild)


def _divide(
    options: Options, modules: list[nn.Module], function: Callable[..., Any]
) -> Callable[..., Any]:
    is_module = isinstance(function, nn.Module)
    original: Any = getattr(function, "_orig_mod", function)  # torch.compile hides the signature
    name = type(original).__name__ if is_module else getattr(function, "__name__", "function")
    signature = Signature.of(original.forward if is_module else function)
    root = modules[0] if modules else function
    shared = Function(f"data_parallel.{name}", options, signature, root, History())

    @never_compile_frame
    def divided(*args: Any, **kwargs: Any) -> Any:
        call = start_call(shared)
        if call is None:
            if DividedField.exists:
                args, kwargs = without_fields((args, kwargs))
            return function(*args, **kwargs)
        try:
            outputs = []
            for own_args, own_kwargs in call.enter(args, kwargs):
                try:
                    outputs.append(function(*own_args, **own_kwargs))
                except TypeError as error:
                    call.explain(error)
                    raise
            call.leave(outputs)
        except BaseException as error:
            call.fail(error)
            raise
        return call.join()

    divided._torchdynamo_disable_msg = GRAPH_BREAK_REASON  # type: ignore[attr-defined]
    observer = Call.observer
    result = divided if observer is None else observer.wrap(shared, function, divided)
    # The attributes of a compiled function would let torch.compile bypass the division.
    return result if is_module else functools.update_wrapper(result, function, updated=())
