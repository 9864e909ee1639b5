"""Adds the chain of waiting ranks to stall warnings and timeouts. The engine calls this module.

Many ranks may need an explanation at once. The first of them collects the reports, and stores the
explanations of all ranks at the arbiter, a rank whose native thread answers without the GIL. The
others fetch only their part, so the total work is linear in the number of ranks.
"""

from __future__ import annotations

import json
import secrets
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from hora import _core
from hora._internal.message_text import escape
from hora._internal.stack_trace import frames_of_main_thread, frames_of_thread
from hora.diagnosis.advice import (
    BACKWARD_PASS_REMEDY,
    DDP_FORWARD_REMEDY,
    DIVIDED_CALL_REMEDY,
    LOADER_PASS_REMEDY,
    OPTIMIZER_READ_REMEDY,
    uneven_batches,
)
from hora.diagnosis.call_site import (
    is_in_ddp_forward,
    is_in_divided_call,
    matches_backward_passes,
    reads_through_optimizer,
    reads_wrapped_loader,
    reduces_gradients,
    waits_for_gradients,
)
from hora.diagnosis.collect import collect_reports
from hora.diagnosis.elastic_stalls import elastic_stalls
from hora.diagnosis.report import Pending, Report, own_report
from hora.diagnosis.wait_graph import WaitGraph

_TIMEOUT_S = 2.0  # limits the delay of an error
_COLLECT_TIMEOUT_S = 1.0
_ARBITER_TIMEOUT_S = 0.25
_POLL_INTERVAL_S = 0.05
_COLLECTION_TTL_S = 1.5  # ranks that ask within this time share one collection
_EXPLANATION_TTL_S = _COLLECTION_TTL_S + _TIMEOUT_S
_WARNING_TTL_S = 30 * 86400.0
_RANKS_PER_VALUE = 16
_MAX_RANKS_WITHOUT_ARBITER = 32

# Stores a value unless the key has one, and returns the key's value. None: no answer.
_SetDefault = Callable[[str, str, float], str | None]


class _Explanation(NamedTuple):
    operation: str  # the name of the operation that the rank waits in
    steps: list[str]
    conclusion: str
    cause: str
    is_fault: bool
    roots: list[int]

    def after(self, message: str) -> str:
        """Returns ``message`` and the explanation. Omits a single step that the message states."""
        is_stated = len(self.steps) == 1 and self.operation.partition(" from ")[0] in message
        text = " ".join([*self.steps[is_stated:], self.conclusion])
        return f"{message.removesuffix('.')}. {escape(text)}"


# One timeout fails many operations, whose errors share the explanation.
_last_timeout: tuple[list[Pending], _Explanation | None] | None = None


def explain_timeout(message: str) -> str:
    """Returns the message of a ``StallError`` with its explanation, if there is one in time."""
    global _last_timeout  # noqa: PLW0603
    own = own_report()
    timed_out = [each for group in own["groups"] for each in group["timed_out"]]
    if not timed_out:  # this rank was late, or the timeout is long past
        _last_timeout = None
        return message
    if _last_timeout is None or _last_timeout[0] != timed_out:
        _last_timeout = timed_out, _explain(own)[0]
    explanation = _last_timeout[1]
    return explanation.after(message) if explanation else message


def late_ranks_on_gpu() -> list[int]:
    """Returns the ranks that cannot run, if ``explain_timeout`` has just seen a timeout on the GPU.

    The engine cannot name them, because all ranks have submitted the operation.
    """
    timed_out, explanation = _last_timeout or ([], None)
    is_on_gpu = any(each["kind"] == "gpu" for each in timed_out)
    return explanation.roots if is_on_gpu and explanation and explanation.is_fault else []


def explain_stall(message: str, cause: str, advice: str, only_faults: bool) -> str:
    """Returns a stall warning, or "" if the job has already warned about the cause.

    ``cause`` applies if there is no explanation. ``advice`` applies unless the cause is a fault.
    """
    explanation, arbiter = _explain(own_report())
    is_fault = explanation is not None and explanation.is_fault
    if only_faults and not is_fault:
        return ""
    if elastic_stalls.is_admitting and not is_fault:
        message = elastic_stalls.describe_admission(missing=cause)
        message += f" {explanation.conclusion}" if explanation else ""
    elif explanation:
        message = explanation.after(message)
        cause = explanation.cause
    advice = "" if is_fault else elastic_stalls.adapt_advice(advice)
    token = secrets.token_hex(8)
    if arbiter and arbiter(f"warned: {cause}", token, _WARNING_TTL_S) not in (token, None):
        return ""
    return escape(f"{message} {advice}".rstrip())


def explain_failure(message: str, is_mismatch: bool, is_torch: bool) -> str:
    """Adds advice if a peer has shut down, or has made another call, during a reduction.

    ``is_torch`` says whether the failed operation is a collective of ``torch.distributed``.
    """
    if is_mismatch and not is_torch:  # the ranks have submitted the same name
        return message
    stack = frames_of_thread(threading.get_ident()) + frames_of_main_thread()
    if reads_wrapped_loader(stack):
        return f"{message.removesuffix('.')}. {LOADER_PASS_REMEDY}"
    if is_in_divided_call(stack):
        return f"{message.removesuffix('.')}. {DIVIDED_CALL_REMEDY}"
    is_forward = is_in_ddp_forward(stack)
    if not (is_forward or reduces_gradients(stack) or waits_for_gradients.get()):
        return message
    advice = f"If the rank that shut down has finished its loop, {uneven_batches(is_torch)}"
    if is_mismatch:  # the place of the other call is unknown
        advice = (
            f"This rank was {'in a forward pass' if is_forward else 'reducing gradients'}. Find "
            "the other call: it may be under a condition, in an exception handler, or after a "
            "loop that the ranks leave at different steps."
        )
    if is_forward:
        advice += f" {DDP_FORWARD_REMEDY}"
    if matches_backward_passes(stack):
        advice += f" {BACKWARD_PASS_REMEDY}"
    if reads_through_optimizer(stack):
        advice += f" {OPTIMIZER_READ_REMEDY}"
    return f"{message.removesuffix('.')}. {advice}"


def _explain(own: Report) -> tuple[_Explanation | None, _SetDefault | None]:
    """Returns this rank's explanation, and the arbiter that has answered."""
    deadline = time.monotonic() + _TIMEOUT_S
    candidates = [0, own["size"] - 1, own["size"] // 2]
    if own["size"] <= _MAX_RANKS_WITHOUT_ARBITER:
        candidates.append(own["rank"])
    for candidate in dict.fromkeys(candidates):
        arbiter = partial(_core.status_setdefault, candidate, timeout_s=_ARBITER_TIMEOUT_S)
        if arbiter("collection", "", 0.0) is not None:
            return _explain_through(arbiter, own, deadline), arbiter
    return None, None


def _explain_through(arbiter: _SetDefault, own: Report, deadline: float) -> _Explanation | None:
    operations = {each["name"] for g in own["groups"] for each in g["pending"] + g["timed_out"]}
    collection: str | None = ""
    for _ in range(2):  # the first collection may be older than this rank's wait
        if deadline - time.monotonic() < _COLLECT_TIMEOUT_S:
            break
        token = secrets.token_hex(8)
        collection = arbiter(f"collection {collection}", token, _COLLECTION_TTL_S)
        if collection == token:
            return _collect(arbiter, token, deadline).get(own["rank"])
        key = f"{collection} {own['rank'] // _RANKS_PER_VALUE}"
        while (value := collection and arbiter(key, "", 0.0)) == "" and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL_S)
        if not value:
            break
        fields = json.loads(value).get(str(own["rank"]))
        if fields and (explanation := _Explanation(*fields)).operation in operations:
            return explanation
    return None


def _collect(arbiter: _SetDefault, token: str, deadline: float) -> dict[int, _Explanation]:
    """Computes the explanations of all ranks, and stores them at the arbiter."""
    began = time.monotonic()
    reports = collect_reports(_COLLECT_TIMEOUT_S, stacks=True)
    graph = WaitGraph(reports, time.monotonic() - began, with_timed_out=True)
    explanations = {
        rank: _Explanation(
            wait.operation.name,
            list(hang.steps),
            hang.conclusion,
            hang.cause,
            hang.is_fault,
            hang.roots,
        )
        for rank, wait in graph.waits.items()
        if (hang := graph.hang_of(rank))
    }
    for index, first in enumerate(range(0, len(reports), _RANKS_PER_VALUE)):
        part = {r: explanations.get(r) for r in range(first, first + _RANKS_PER_VALUE)}
        is_stored = arbiter(f"{token} {index}", json.dumps(part), _EXPLANATION_TTL_S)
        if not is_stored or time.monotonic() > deadline:
            break
    return explanations
