"""Walks PyTorch's process group interface: every method and operator is tested or documented.

A new PyTorch version that adds one fails here until it has a case, or an entry under "Unsupported
calls" in the guide.
"""

from __future__ import annotations

import re
from datetime import timedelta
from pathlib import Path

import pytest
import torch
from hora.torch.distributed.collectives import backend_of
from support.distributed.process_groups import (
    GLOO_HAS_ALL_TO_ALL,
    IS_LEGACY,
    TIMEOUT,
    new_gloo_group,
)
from support.operations.recorder import Recorder
from torch._C import _distributed_c10d as c10d
from torch.distributed import ProcessGroup, Work

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.cpu_only("Gloo is the reference"),
    pytest.mark.usefixtures("world"),
    pytest.mark.torch_version,
]

REFERENCE = Path(__file__).parents[4] / "docs/reference/torch-distributed.md"
CPU = torch.device("cpu")
functional = torch.ops._c10d_functional

# A case takes a group and returns a value that must be the same on Gloo and on hora.
CASES = {}


def case(owner, *names):
    def register(function):
        CASES.update({f"{owner}.{name}": (function, name) for name in names})
        return function

    return register


def method(*names):
    return case("ProcessGroup", *names)


def rows(group):
    """Returns one row for each rank, with different values on each rank."""
    return torch.arange(2.0 * group.size()).view(-1, 2) + 100 * group.rank()


def blanks(group, *shape):
    return [torch.zeros(shape) for _ in range(group.size())]


def is_gloo(group):
    return backend_of(group) is None


def rooted(options):
    options.rootRank = 1
    return options


def neighbors(group):
    return (group.rank() - 1) % group.size(), (group.rank() + 1) % group.size()


# --- Operations of ProcessGroup ------------------------------------------------------------------


@method("allreduce", "allreduce_coalesced", "broadcast")
def _(group, name):
    tensors = [rows(group)]
    getattr(group, name)(tensors).wait()
    return tensors


@method("reduce")
def _(group, name):
    tensors = [rows(group)]
    group.reduce(tensors, rooted(c10d.ReduceOptions())).wait()
    return tensors if group.rank() == 1 else None


@method("allgather")
def _(group, name):
    outputs = [blanks(group, 2)]
    group.allgather(outputs, [rows(group)[0]]).wait()
    return outputs


@method("allgather_coalesced")
def _(group, name):
    outputs = [[torch.zeros(2), torch.zeros(2)] for _ in range(group.size())]
    group.allgather_coalesced(outputs, list(rows(group)[:2])).wait()
    return outputs


@method("all_gather_single", "_allgather_base")
def _(group, name):
    output = torch.zeros(2 * group.size())
    getattr(group, name)(output, rows(group)[0]).wait()
    return output


@method("all_gather_single_coalesced", "allgather_into_tensor_coalesced")
def _(group, name):
    outputs = blanks(group, 2 * group.size())
    getattr(group, name)(outputs, list(rows(group))).wait()
    return outputs


@method("reduce_scatter")
def _(group, name):
    outputs = [torch.zeros(2)]
    group.reduce_scatter(outputs, [list(rows(group))]).wait()
    return outputs


@method("reduce_scatter_single", "_reduce_scatter_base")
def _(group, name):
    output = torch.zeros(1, 2)
    getattr(group, name)(output, rows(group)).wait()
    return output


@method("reduce_scatter_single_coalesced", "reduce_scatter_tensor_coalesced")
def _(group, name):
    outputs = [torch.zeros(1, 2), torch.zeros(1, 2)]
    getattr(group, name)(outputs, [rows(group), -rows(group)]).wait()
    return outputs


@method("alltoall")
def _(group, name):
    output = torch.zeros(group.size(), 2)
    if is_gloo(group) and not GLOO_HAS_ALL_TO_ALL:
        group.alltoall_base(output, rows(group), [], []).wait()
    else:
        group.alltoall(list(output), list(rows(group))).wait()
    return output


@method("all_to_all_single", "alltoall_base")
def _(group, name):
    output = torch.zeros(group.size(), 2)
    getattr(group, name)(output, rows(group), [], []).wait()
    return output


@method("gather", "gather_single", "gather_into_tensor")
def _(group, name):
    output = torch.zeros(group.size(), 2)
    options = rooted(c10d.GatherOptions())
    if name == "gather" or is_gloo(group):  # Gloo has only the list form
        group.gather([list(output)] if group.rank() == 1 else [], [rows(group)[0]], options).wait()
    else:
        getattr(group, name)(output, rows(group)[:1], options).wait()
    return output


@method("scatter")
def _(group, name):
    outputs = [torch.zeros(2)]
    inputs = [list(rows(group))] if group.rank() == 1 else []
    group.scatter(outputs, inputs, rooted(c10d.ScatterOptions())).wait()
    return outputs


@method("send", "recv", "recv_anysource")
def _(group, name):
    source, destination = neighbors(group)
    outputs = [torch.zeros(2)]
    work = group.recv(outputs, source, 5) if name == "recv" else group.recv_anysource(outputs, 5)
    group.send([rows(group)[0]], destination, 5).wait()
    work.wait()
    return outputs


@method("barrier", "monitored_barrier")
def _(group, name):
    """Returns how many ranks have arrived when the barrier completes."""
    store = group.get_group_store()
    key = f"arrived at {name}"
    store.add(key, 1)
    if work := getattr(group, name)(timeout=TIMEOUT):
        work.wait()
    arrived = store.add(key, 0)
    group.allreduce([torch.zeros(1)]).wait()
    return arrived % group.size()


@method("_start_coalescing", "_end_coalescing")
def _(group, name):
    tensors = [rows(group), -rows(group)]
    is_supported = not is_gloo(group)  # Gloo runs the operations one by one
    if is_supported:
        group._start_coalescing(CPU)
    works = [group.allreduce([tensor]) for tensor in tensors]
    for work in [group._end_coalescing(CPU)] if is_supported else works:
        work.wait()
    return tensors


# --- Other members of ProcessGroup ---------------------------------------------------------------


@method("rank", "size", "name", "_get_backend_name", "_has_hooks", "_enable_collectives_timing")
def _(group, name):
    return getattr(group, name)()


@method("bound_device_id", "use_pg_for_symm_mem_rendezvous", "supports_window")
def _(group, name):
    return getattr(group, name)


@method("supports_abort_hooks", "supports_completion_hooks")
def _(group, name):
    return getattr(group, name)


if not IS_LEGACY:

    @method(
        "register_pre_hook", "unregister_pre_hook", "register_post_hook", "unregister_post_hook"
    )
    def _(group, name):
        register = name.removeprefix("un")
        seen = []
        getattr(group, register)(57, lambda call: seen.append((call.name, call.async_op)))
        group.allreduce([rows(group)]).wait()
        getattr(group, f"un{register}")(57)
        group.allreduce([rows(group)]).wait()
        assert len(seen) == 1
        return seen


@method("_device_types")
def _(group, name):
    return sorted(device.type for device in group._device_types)


@method("group_name", "group_desc", "_set_group_name", "_set_group_desc")
def _(group, name):
    attribute = name.removeprefix("_set_")
    before = getattr(group, attribute)
    setter = getattr(group, f"_set_{attribute}")
    setter("label")
    label = getattr(group, attribute)
    setter(before)
    return label


@method("_get_backend", "get_backend")
def _(group, name):
    backend = getattr(group, name)(CPU)
    tensors = [rows(group)]
    backend.allreduce(tensors).wait()
    return backend.name(), backend.options._timeout, tensors


@method("_id", "_backend_id")
def _(group, name):
    arguments = [ProcessGroup.BackendType.GLOO] if name == "_backend_id" else []
    return getattr(group, name)(*arguments) == getattr(group, name)(*arguments) != 0


@method("boxed", "unbox")
def _(group, name):
    return ProcessGroup.unbox(group.boxed()) is group


@method("get_group_store")
def _(group, name):
    group.get_group_store().set(f"rank {group.rank()}", str(group.rank()))
    return group.get_group_store().get(f"rank {neighbors(group)[0]}")


@method("_get_sequence_number_for_group", "_set_sequence_number_for_group")
def _(group, name):
    getattr(group, name)()
    before = group._get_sequence_number_for_group()
    group.allreduce([rows(group)]).wait()
    return group._get_sequence_number_for_group() - before


@method("set_timeout")
def _(group, name):
    group.set_timeout(timedelta(seconds=77))
    timeout = group._get_backend(CPU).options._timeout
    group.set_timeout(TIMEOUT)
    return timeout


@method("split_group", "shutdown", "abort")
def _(group, name):
    """Uses a subgroup and ends it. The parent group must stay usable."""
    subgroup = new_gloo_group() if is_gloo(group) else group.split_group(range(group.size()))
    tensors = [rows(group)]
    subgroup.allreduce(tensors).wait()
    group.barrier().wait()
    subgroup.abort() if name == "abort" else subgroup.shutdown()
    group.allreduce(tensors).wait()
    return tensors


# --- Work ----------------------------------------------------------------------------------------


# PyTorch does not pass these to the work of a backend.
LEGACY_MEMBERS = ("is_success", "_get_op_type", "_get_sequence_number") if IS_LEGACY else ()


@case("Work", "wait", "is_completed", "result", "synchronize", *LEGACY_MEMBERS)
def _(group, name):
    before = group._get_sequence_number_for_group()
    work = group.allreduce([rows(group)])
    work.wait()
    return getattr(work, name)() - before if "sequence" in name else getattr(work, name)()


@case("Work", "block_current_stream")
def _(group, name):
    tensors = [rows(group)]
    work = group.allreduce(tensors)
    work.wait() if is_gloo(group) else work.block_current_stream()  # Gloo's needs a GPU
    return tensors


@case("Work", *(["exception"] if IS_LEGACY else []))
def _(group, name):
    work = group.allreduce([rows(group)])
    work.wait()
    return None if is_gloo(group) else work.exception()  # Gloo's cannot be converted


@case("Work", "get_future")
def _(group, name):
    return group.allreduce([rows(group)]).get_future().then(lambda done: done.value()).wait()


@case("Work", "get_future_result")
def _(group, name):
    if is_gloo(group) and IS_LEGACY:  # Gloo has no such future there
        return 0
    return group.allreduce([rows(group)]).get_future_result().wait()


@case("Work", "source_rank", "_source_rank")
def _(group, name):
    work = group.recv_anysource([torch.zeros(2)], 6)
    group.send([torch.ones(2)], neighbors(group)[1], 6).wait()
    work.wait()
    return getattr(work, name)()


@case("Work", "boxed", "unbox")
def _(group, name):
    tensors = [rows(group)]
    Work.unbox(group.allreduce(tensors).boxed()).wait()
    return tensors


# --- Operators -----------------------------------------------------------------------------------


def functional_case(*names):
    return case("_c10d_functional", *names)


def awaited(results):
    return [functional.wait_tensor(one) for one in torch.utils._pytree.tree_leaves(results)]


@functional_case("all_reduce", "all_reduce_", "all_reduce_coalesced", "all_reduce_coalesced_")
def _(group, name):
    operand = list(rows(group).split(1)) if "coalesced" in name else rows(group)
    return awaited(getattr(functional, name)(operand, "max", group.group_name)), operand


@functional_case("broadcast", "broadcast_", "wait_tensor")
def _(group, name):
    operand = rows(group)
    start = functional.broadcast_ if name[-1] == "_" else functional.broadcast
    return awaited(start(operand, 1, group.group_name)), operand


@functional_case(
    "all_gather_into_tensor", "all_gather_into_tensor_out", "all_gather_into_tensor_coalesced"
)
def _(group, name):
    operand = list(rows(group)) if "coalesced" in name else rows(group)[0]
    out = {"out": torch.zeros(2 * group.size())} if name.endswith("out") else {}
    return awaited(getattr(functional, name)(operand, group.size(), group.group_name, **out)), out


@functional_case(
    "reduce_scatter_tensor", "reduce_scatter_tensor_out", "reduce_scatter_tensor_coalesced"
)
def _(group, name):
    operand = [rows(group), -rows(group)] if "coalesced" in name else rows(group)
    out = {"out": torch.zeros(1, 2)} if name.endswith("out") else {}
    start = getattr(functional, name)
    return awaited(start(operand, "min", group.size(), group.group_name, **out)), out


@functional_case("wait_tensors")
def _(group, name):
    return functional.wait_tensors([functional.all_reduce(rows(group), "sum", group.group_name)])


@functional_case("reduce", "gather", "scatter")
def _(group, name):
    operator = ["sum"] if name == "reduce" else []
    results = awaited(getattr(functional, name)(rows(group), 1, *operator, group.group_name))
    return results if group.rank() == 1 or name == "scatter" else None


@functional_case("all_to_all_single")
def _(group, name):
    splits = [1] * group.size()
    return awaited(functional.all_to_all_single(rows(group), splits, splits, group.group_name))


@functional_case("isend", "irecv", "batch_p2p_ops")
def _(group, name):
    source, destination = neighbors(group)
    sent = rows(group)[0]
    output = torch.zeros(2)
    if name == "batch_p2p_ops" and not is_gloo(group):  # Gloo cannot batch
        arguments = ["isend", "irecv"], [destination, source], [7, 7], [sent, output]
        awaited(functional.batch_p2p_ops(*arguments, group.group_name))
    else:
        received = functional.irecv(output, source, 7, group.group_name)
        awaited([functional.isend(sent, destination, 7, group.group_name), received])
    return output


@functional_case("_wrap_tensor_autograd")
def _(group, name):
    pending = functional.all_reduce(rows(group), "sum", group.group_name)
    return functional._wrap_tensor_autograd(pending) + 1


@case("c10d", "check_for_nan")
def _(group, name):
    tensors = [torch.full((2,), torch.nan if group.rank() == 0 else 0.0)]
    group.allreduce(tensors).wait()
    with pytest.raises(RuntimeError, match="NaN"):
        torch.ops.c10d.check_for_nan(tensors[0])


# --- The walk ------------------------------------------------------------------------------------


def interface():
    """Returns the qualified names of the methods, properties and operators."""
    members = {
        f"{cls.__name__}.{name}"
        for cls in (ProcessGroup, Work)
        for name in dir(cls)
        if re.match("_?[a-z]", name) and not name.startswith("_pybind11")
    }
    operators = {
        name.replace("::", ".")
        for name in torch._C._dispatch_get_all_op_names()
        if name.startswith(("c10d::", "_c10d_functional::"))
    }
    return members | operators


def documented_as_unsupported():
    """Returns the names in the guide's table, each with the behavior that its row states."""
    section = REFERENCE.read_text().split("# Unsupported calls\n")[1].split("\n#")[0]
    table = re.findall(r"^\| `(\w+)` \|(.*)\|(.*)\| (.*) \|$", section, re.M)
    return {
        f"{owner}.{name}": behavior
        for owner, names, behavior, releases in table
        if releases in ("All", "Up to 2.15" if IS_LEGACY else "From 2.16")
        for name in re.findall(r"`(\w+)`", names)
    }


AVAILABLE_CASES = sorted(CASES.keys() & interface())


def run(name, group):
    function, member = CASES[name]
    tree_map_only = torch.utils._pytree.tree_map_only
    return tree_map_only(torch.Tensor, torch.Tensor.tolist, function(group, member))


@pytest.mark.parametrize("name", AVAILABLE_CASES)
def test_member_matches_gloo(switched, gloo, name):
    assert run(name, switched) == run(name, gloo)


def test_every_member_is_tested_or_documented_as_unsupported(switched, gloo):
    """A ``c10d`` operator counts as tested if a case reaches it under a dispatch mode."""
    reached = set()
    for name in AVAILABLE_CASES:
        if not re.search(r"ProcessGroup.*(reduce|cast|gather|scatter|all|send|recv|barrier)", name):
            continue
        with Recorder() as recorder:
            result = run(name, switched)
        assert result == run(name, gloo), name
        reached |= {str(operator.overloadpacket) for operator in recorder.operators}
    assert interface() - CASES.keys() - reached - documented_as_unsupported().keys() == set()


def test_calls_documented_as_unsupported_raise_an_error(switched):
    work = switched.barrier()
    work.wait()
    behaviors = documented_as_unsupported()
    arguments = {
        "merge_remote_group": (switched.get_group_store(), switched.size() + 1),
        "register_abort_hook": (1, print),
        "unregister_abort_hook": (1,),
        "_register_on_completion_hook": (print,),
    }
    assert behaviors.keys() & CASES.keys() == set()
    for name in sorted(behaviors.keys() & interface()):
        owner, member = name.split(".")
        if behaviors[name].startswith(" Raise"):
            with pytest.raises(RuntimeError):  # noqa: PT012 - a property raises at once
                value = getattr({"ProcessGroup": switched, "Work": work}[owner], member)
                value(*arguments.get(member, ()))
