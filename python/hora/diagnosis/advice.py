"""The advice for a hang. Each piece needs evidence in the reports or the stacks of two ranks."""

from __future__ import annotations

from hora._internal.message_text import ranks_text
from hora.diagnosis.call_site import (
    DATA_LOADER,
    NEW_GROUP,
    is_in_ddp_forward,
    is_in_divided_call,
    known_call,
    matches_backward_passes,
    program_frames,
    reads_parallel_loader,
    reads_through_optimizer,
    reads_wrapped_loader,
    reduces_gradients,
    script_line,
)
from hora.diagnosis.collect import RankReport
from hora.diagnosis.control_flow import exception_handler, has_left_loop, skipped_condition
from hora.diagnosis.report import Group, ranks_of
from hora.diagnosis.waits import Operation

NEW_GROUP_REMEDY = (
    "Every rank must call new_group for every group, in the same order, even if it is no member."
)
DDP_FORWARD_REMEDY = (
    "DDP's forward pass communicates, for example to broadcast the buffers of batch norm. To "
    "evaluate on some ranks only, call model.module instead of the model."
)
DIVIDED_CALL_REMEDY = (
    "All ranks must make each call of data_parallel. To evaluate or sample on some ranks only, "
    "call model.module instead of the model."
)
OPTIMIZER_READ_REMEDY = (
    'Iterating over "params" in optimizer.param_groups reduces the gradients of the last backward '
    "pass, and so does a method that the wrapped optimizer's class adds. Do that on all ranks, or "
    "read the local gradients through model.parameters()."
)
BACKWARD_PASS_REMEDY = (
    "With wrap_optimizer, all ranks must make the same backward passes. Put a pass that only some "
    "ranks make inside optimizer.no_sync(). A rank without data calls set_weight(0) or "
    "hvd.join(). To skip a step with a NaN loss, call backward() on all ranks, and then decide by "
    "the gradient norm, which is the same on all of them. If a loss may be a constant, call "
    "optimizer.synchronize() on all ranks after backward()."
)
DATA_PARALLEL_REMEDY = (
    "Alternatively, replace wrap_loader with hvd.data_parallel, which has no such limit"
)
STREAM_REMEDY = (
    "Use a plain DataLoader, either with hvd.data_parallel or with one part for each rank; see "
    '"Sharded streams and unequal data" in the manual'
)
LOADER_PASS_REMEDY = (
    "All ranks must call wrap_loader in the same order, start each pass, even for "
    "next(iter(loader)), and make the same steps in it. To read on one rank alone, use the loader "
    "that you passed to wrap_loader."
)
PARALLEL_LOADER_REMEDY = (
    "All ranks must take each batch of the result of parallel_loader. To read on some ranks only, "
    "as for an evaluation, use the loader that you passed to parallel_loader."
)
NEW_RANK_REMEDY = (
    "A new rank runs the collectives before hvd.elastic.run, and the other ranks run those of the "
    "reset callbacks. Make the same calls in both places, or move them into the training function."
)
_REMEDIES = {
    NEW_GROUP: NEW_GROUP_REMEDY,
    DATA_LOADER: "Check its dataset and the workers of its loader.",
}


def advise(waiter: RankReport, operation: Operation, late: RankReport, *, is_cycle: bool) -> str:
    """Returns why ``late`` has not made the call that ``waiter`` waits in, or "" if unknown."""
    if advice := _unmatched_loader_pass(waiter, late, is_cycle):
        return advice
    advice = _find_cause(waiter, operation, late, is_cycle)
    if is_cycle and is_in_divided_call(waiter.stack + late.stack):
        return f"{advice} {DIVIDED_CALL_REMEDY}".lstrip()
    # Without a cycle, the late rank may be about to read as well.
    is_read = reads_through_optimizer(waiter.stack) and (is_cycle or not advice)
    if is_read or (is_cycle and reads_through_optimizer(late.stack)):
        reader = waiter if is_read else late
        return f"Rank {reader.rank} reads through its optimizer. {OPTIMIZER_READ_REMEDY}"
    if is_cycle and matches_backward_passes(waiter.stack + late.stack):
        return f"{advice} {BACKWARD_PASS_REMEDY}".lstrip()
    is_forward = is_in_ddp_forward(waiter.stack) and not reduces_gradients(late.stack)
    return f"{advice} {DDP_FORWARD_REMEDY}".lstrip() if is_forward and is_cycle else advice


def _unmatched_loader_pass(waiter: RankReport, late: RankReport, is_cycle: bool) -> str:
    """Without a cycle, a late rank that is loading data is only slow."""
    ranks = [waiter, late] if is_cycle else [waiter] * (known_call(late.stack) != DATA_LOADER)
    for each in ranks:
        if reads_parallel_loader(each.stack):
            place = script_line(each.stack)
            return f"Rank {each.rank} takes a batch in {place}. {PARALLEL_LOADER_REMEDY}"
    readers = [
        f"Rank {each.rank} reads a wrapped loader in {script_line(each.stack)}."
        for each in ranks
        if reads_wrapped_loader(each.stack)
    ]
    remedies = [LOADER_PASS_REMEDY]
    if is_cycle and matches_backward_passes(waiter.stack + late.stack):
        remedies.append(BACKWARD_PASS_REMEDY)
    return " ".join(readers + remedies) if readers else ""


def _find_cause(waiter: RankReport, operation: Operation, late: RankReport, is_cycle: bool) -> str:
    if misnumbered := _misnumbered_group(waiter, operation, late):
        return f"{misnumbered} {NEW_GROUP_REMEDY}"
    if remedy := _REMEDIES.get(known_call(late.stack)):
        return remedy
    frames = program_frames(late.stack)
    waiting = program_frames(waiter.stack)
    if place := exception_handler(frames, waiting):
        return (
            f"Rank {late.rank} is handling an exception at {place}, and may have skipped the call."
        )
    has_gradients = operation.kind == "allreduce" and "grad" in operation.name
    is_training = has_gradients or reduces_gradients(waiter.stack)
    has_finished = is_training and not reduces_gradients(late.stack)
    if has_finished and has_left_loop(frames, waiting, is_waiting=is_cycle):
        return (
            f"Rank {late.rank} has left the loop that rank {waiter.rank} is still in, so "
            f"{uneven_batches(operation.is_torch)}"
        )
    if is_cycle and (place := skipped_condition(frames, waiting)):
        return (
            f"Rank {waiter.rank} makes its call under the condition at {place}, and rank "
            f"{late.rank} has not made it. Every member of the group must make the call."
        )
    return ""


def uneven_batches(is_torch: bool) -> str:
    """Returns the end of a sentence about a rank that has left its training loop."""
    join = "run the loop under DDP's join()" if is_torch else "call hvd.join() after the loop"
    return f"the ranks have uneven batch counts: make them equal, or {join}."


def _misnumbered_group(waiter: RankReport, operation: Operation, late: RankReport) -> str:
    """PyTorch names a group by counting the calls of new_group, including those of non-members."""
    own = _torch_groups(waiter)
    others = _torch_groups(late)
    if operation.group not in own or operation.group in others:
        return ""
    group = own[operation.group]
    for key, other in others.items():
        if key not in own and other["ranks"] == group["ranks"] and other["name"].isdigit():
            return (
                f"The group of {ranks_text(ranks_of(group))} is '{group['name']}' on rank "
                f"{waiter.rank} but '{other['name']}' on rank {late.rank}, so a rank has skipped a "
                "call of new_group."
            )
    return ""


def _torch_groups(rank: RankReport) -> dict[str, Group]:
    groups = rank.report["groups"] if rank.report else []
    return {group["key"]: group for group in groups if group["process_set"] is None}
