#!/usr/bin/env python3
"""Compares the functions of PyTorch that hora replaces or wraps with the reviewed versions.

Usage: tools/torch_sources.py [--show | --record]

Without an option, prints the functions of the installed PyTorch that no review covers, and exits
with status 1 if there are any. --show prints all sources, to compare two releases with diff.
--record marks the installed versions as reviewed. Of C++ code, only the signature is compared.
"""

import argparse
import ast
import hashlib
import inspect
import os
import pkgutil
import re
import sys
import textwrap
from pathlib import Path
from typing import Any

REVIEWED = Path(__file__).with_name("reviewed_torch_sources.txt")
_DIST = "torch.distributed.distributed_c10d"
_DDP = "torch.nn.parallel.distributed"

# The functions by module or class. Those that a release lacks are left out.
ALWAYS = {
    _DIST: "init_process_group _new_process_group_helper Backend.__new__",
    f"{_DIST}.ProcessGroup": "_start_coalescing _end_coalescing",
    f"{_DIST}.ProcessGroupGloo": "__init__ create_device",
    _DDP: "_sync_module_states _verify_param_shape_across_processes",
    f"{_DDP}.DistributedDataParallel": "_ddp_init_helper join_hook",
    "torch.utils.data.dataloader._BaseDataLoaderIter": "__init__ __next__",
    "torch.distributed.fsdp._fully_shard._fsdp_state.FSDPState": "_reset_iter_state",  # only called
    "torch.cuda.graphs.CUDAGraph": "replay",
}
WITH_BACKEND_BASE = {
    _DIST: "_create_gloo_process_group _register_builtin_gloo_backend",
    "torch.distributed": "Reducer.__init__ Logger.set_construction_data_and_log",
}
LEGACY = {
    _DIST: "batch_isend_irecv monitored_barrier split_group _get_split_source _set_pg_timeout",
    f"{_DIST}.ProcessGroup": "_register_backend",
    "torch.distributed": "Reducer._set_forward_pass_work_handle",
    f"{_DDP}.DistributedDataParallel": "_register_builtin_comm_hook",
    "torch._dynamo.variables.distributed": "ProcessGroupVariable.is_process_group",
}


def replaced_sources() -> dict[str, str]:
    """Returns the source of each function in the installed PyTorch, by its full name."""
    import torch

    is_legacy = not hasattr(torch.distributed, "BackendBase")
    tables = ALWAYS, LEGACY if is_legacy else WITH_BACKEND_BASE
    paths = [f"{owner}.{x}" for table in tables for owner, xs in table.items() for x in xs.split()]
    sources = {path: source_of(function) for path in paths if (function := _find(path))}
    # hora registers kernels for these operators.
    namespaces = ("c10d::", "_c10d_functional::") if is_legacy else ("c10d::",)
    schemas = sorted(map(str, torch._C._jit_get_all_schemas()))
    sources["torch.ops"] = "\n".join(each for each in schemas if each.startswith(namespaces))
    return sources


def _find(path: str) -> Any:
    try:
        return pkgutil.resolve_name(path)
    except AttributeError:
        return None


def source_of(function: Any) -> str:
    """Returns the code without its docstring, comment lines and blank lines."""
    function = inspect.unwrap(function)
    if not inspect.isfunction(function):
        return "\n".join(re.findall(r"\w+\(.*\) -> .*", function.__doc__))
    text = textwrap.dedent(inspect.getsource(function))
    lines = text.splitlines()
    definition = ast.parse(text).body[0]
    if ast.get_docstring(definition) is not None:
        del lines[definition.body[0].lineno - 1 : definition.body[0].end_lineno]
    return "\n".join(line for line in lines if line.strip()[:1] not in ("", "#"))


def read_reviews() -> dict[tuple[str, str], list[str]]:
    """Returns the reviewed releases by function and digest."""
    rows = (line.split() for line in REVIEWED.read_text().splitlines() if line[0] != "#")
    return {(name, digest): releases for name, digest, *releases in rows}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options = parser.add_mutually_exclusive_group()
    options.add_argument("--show", action="store_true")
    options.add_argument("--record", action="store_true")
    arguments = parser.parse_args()
    os.environ["TORCH_DEVICE_BACKEND_AUTOLOAD"] = "0"  # hora would install its patches
    sources = replaced_sources()
    reviews = read_reviews()
    version = sys.modules["torch"].__version__.partition("+")[0]
    keys = [
        (name, hashlib.sha256(text.encode()).hexdigest()[:12]) for name, text in sources.items()
    ]
    if arguments.show:
        print("\n\n".join(f"# {name}\n{text}" for name, text in sources.items()))
        return 0
    if arguments.record:
        for key in keys:
            reviews[key] = sorted({*reviews.get(key, ()), version})
        rows = sorted(reviews.items(), key=lambda row: (row[0][0], row[1]))
        header = "# Written by torch_sources.py --record: function, digest, reviewed releases.\n"
        REVIEWED.write_text(header + "".join(" ".join((*key, *xs)) + "\n" for key, xs in rows))
        return 0
    changed = [name for name, digest in keys if (name, digest) not in reviews]
    for name in changed:
        print(f"{name} in PyTorch {version} differs from all reviewed versions")
    if changed:
        print('See "Supporting a new PyTorch release" in docs/development/releasing.md')
    return int(bool(changed))


if __name__ == "__main__":
    sys.exit(main())
