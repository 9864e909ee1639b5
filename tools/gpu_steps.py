"""The steps of `make test-gpu`: commands, timeouts and success checks. gpu_tests.py runs them."""

from __future__ import annotations

import importlib.util
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from sanitizer_errors import judge, read_known

__all__ = ["PARTS", "Paths", "Step", "installed_nccl", "installed_sanitizer", "probe", "steps"]

PARTS = ("cpp", "np1", "np2", "np4", "sanitizer")
STEP_LIMIT_S = 400
KNOWN = Path(__file__).resolve().parent.parent / "tests/gpu/sanitizer_known.txt"
# The multi-rank tests, except those for simulated devices and the slow Inductor tests.
PARALLEL = ("tests/python/parallel", "--device=cuda", "--deselect",
            "tests/python/parallel/test_parallel_device.py", "-k", "not inductor")  # fmt: skip
BRIEF = (*(f"tests/python/parallel/test_parallel_{name}.py"
           for name in ("operations", "gather_scatter", "optimizer")), "--device=cuda")  # fmt: skip
# A subset that covers each kind of memory, and leaks across a shutdown and a second init.
SANITIZED = ("tests/gpu/test_errors.py", "-k",
             "stay_on_the_device or while_gpu_operation or init_after_shutdown")  # fmt: skip
# Excluded: a test too large for compute-sanitizer's bookkeeping, and tests of NCCL's own kernels.
KERNELS = ("--gtest_brief=1", "--gtest_filter=-*FourGigabytes*:NcclGpuTest*")
# Makes a single rank call NCCL too.
SINGLE_RANK_NCCL = {"HORA_NCCL_ALONE": "1"}
TOOLS = {
    "memcheck": ("--leak-check", "full", "--report-api-errors", "no"),
    "racecheck": (),
    "synccheck": (),
    "initcheck": (),
}


@dataclass(frozen=True)
class Paths:
    """The paths of this machine's programs and of the logs."""

    python: str
    build: Path
    logs: Path
    sanitizer: str = "compute-sanitizer"
    nccl: str = ""  # PyTorch's libnccl, for the C++ tests; if empty, the loader searches for one

    @property
    def kernels(self) -> str:
        return str(self.build / "tests/gpu/gpu_test")


def check_pytest_output(text: str) -> str:
    """Returns an error if pytest's output shows no passed test, or "" otherwise."""
    return "" if re.search(r"\b[1-9]\d* passed", text) else "nothing ran"


def check_gtest_output(text: str) -> str:
    """Returns an error unless gpu_test passed more tests than it skipped, or "" otherwise."""
    passed, skipped = (
        sum(map(int, re.findall(rf"^\[\s*{word}\s*\] (\d+) test", text, re.MULTILINE)))
        for word in ("PASSED", "SKIPPED")
    )
    return "" if passed > skipped else f"{skipped} tests were skipped, {passed} passed"


def check_bench_output(text: str) -> str:
    """Returns an error if pack_bench printed no throughput, or "" otherwise."""
    return "" if '"GB/s"' in text else "nothing was measured"


@dataclass(frozen=True)
class Step:
    """A test command. Its output goes to ``logs/name/output``, with per-rank logs beside it."""

    part: str
    name: str
    command: tuple[str, ...]
    environ: dict[str, str] = field(default_factory=dict)
    check_output: Callable[[str], str] | None = None
    is_sanitized: bool = False

    def outputs(self, folder: Path) -> list[Path]:
        """Returns the per-rank logs of horarun or torchrun, or else the output file."""
        ranks = [*folder.glob("rank.*/stdout"), *folder.glob("**/stdout.log")]
        return sorted(ranks) or [folder / "output"]

    def failure_reason(self, folder: Path) -> str:
        """Returns the reason why a run that exited with status 0 failed, or "" if it passed."""
        texts = [path.read_text(errors="replace") for path in self.outputs(folder)]
        if self.check_output and (error := self.check_output(texts[0])):
            return error
        for text in texts if self.is_sanitized else ():
            verdict = judge(text, read_known(KNOWN))
            if verdict.remaining:
                first = verdict.remaining[0].splitlines()[0]
                return f"{len(verdict.remaining)} findings, the first: {first}"
            if verdict.problem:
                return verdict.problem
        return ""


def _pytest(paths: Paths, tests: tuple[str, ...]) -> tuple[str, ...]:
    args = ("-m", "pytest", "-p", "no:cacheprovider", "-q", f"--timeout={STEP_LIMIT_S}")
    return (paths.python, *args, *tests)


def _launch(
    paths: Paths, name: str, layout: tuple[int, str], tests: tuple[str, ...]
) -> tuple[str, ...]:
    """Returns a launcher command that runs the tests. ``layout`` is (ranks, GPU backend)."""
    ranks, backend = layout
    return (
        paths.python, "-m", "hora.launch", "-np", str(ranks), "--gpu-backend", backend,
        "--quiet", "--output-dir", str(paths.logs / name), *_pytest(paths, tests),
    )  # fmt: skip


def _torchrun(paths: Paths, name: str, ranks: int) -> tuple[str, ...]:
    """Returns a torchrun prefix. Its ranks need only variables, so they work under a wrapper."""
    return (
        paths.python, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1",
        "--nproc-per-node", str(ranks), "--no-python", "--redirects", "3",
        "--log-dir", str(paths.logs / name),
    )  # fmt: skip


def _sanitizer_prefix(paths: Paths, tool: str) -> tuple[str, ...]:
    return (paths.sanitizer or "compute-sanitizer", "--tool", tool, *TOOLS[tool])


def probe(paths: Paths) -> tuple[str, ...]:
    """Returns a command that tests whether compute-sanitizer works on this device."""
    return (
        *_sanitizer_prefix(paths, "memcheck"),
        paths.kernels,
        "--gtest_filter=*ReportsDeviceProperties*",
    )


def steps(paths: Paths) -> Iterator[Step]:
    """Yields all steps, with the fast and informative ones first."""
    brief = (paths.kernels, "--gtest_brief=1")
    yield Step("cpp", "kernels", brief, check_output=check_gtest_output)
    pack_bench = str(paths.build / "tests/gpu/pack_bench")
    yield Step("cpp", "pack_bench", (pack_bench,), check_output=check_bench_output)
    with_nccl = {"HORA_NCCL_LIBRARY": paths.nccl} if paths.nccl else {}
    command = (paths.kernels, "--gtest_filter=NcclGpuTest.SingleRankPassesConformance")
    yield Step("cpp", "nccl", command, with_nccl, check_gtest_output)
    rank_steps = [
        ("np1", "np1-nccl", (1, "nccl"), ("tests/gpu",), SINGLE_RANK_NCCL),
        ("np1", "np1-nccl-parallel", (1, "nccl"), PARALLEL, SINGLE_RANK_NCCL),
        ("np1", "np1-no-call", (1, "nccl"), ("tests/gpu",), {}),
        ("np2", "np2-staged", (2, "auto"), ("tests/gpu",), {}),
        ("np2", "np2-staged-parallel", (2, "auto"), PARALLEL, {}),
        ("np4", "np4-staged", (4, "staged"), ("tests/gpu",), {}),
        ("np4", "np4-staged-parallel", (4, "staged"), BRIEF, {}),
    ]
    for part, name, layout, tests, environ in rank_steps:
        yield Step(part, name, _launch(paths, name, layout, tests), environ, check_pytest_output)
    script = 'import torch; assert torch.cuda.device_count() == 1; torch.ones(1, device="cuda")'
    launch = (paths.python, "-m", "hora.launch", "-np", "1", "--gpus-per-rank", "1")
    yield Step("np1", "slices", (*launch, paths.python, "-c", script))
    for tool in TOOLS:
        command = (*_sanitizer_prefix(paths, tool), paths.kernels, *KERNELS)
        yield Step(
            "sanitizer", f"{tool}-kernels", command, {}, check_gtest_output, is_sanitized=True
        )
    # Disable PyTorch's caching allocator, which would hide a use after free.
    environ = {"PYTORCH_NO_CUDA_MEMORY_CACHING": "1", "HORA_STALL_ABORT_SECONDS": "300",
               "HORA_START_TIMEOUT_SECONDS": "300"}  # fmt: skip
    memcheck = (*_sanitizer_prefix(paths, "memcheck"), *_pytest(paths, SANITIZED))
    staged = "memcheck-staged"
    for name, backend, extra, command in (
        ("memcheck-nccl", "nccl", SINGLE_RANK_NCCL, memcheck),
        (staged, "staged", {}, (*_torchrun(paths, staged, 2), *memcheck)),
    ):
        variables = {**environ, **extra, "HORA_GPU_BACKEND": backend}
        yield Step("sanitizer", name, command, variables, check_pytest_output, is_sanitized=True)


def installed_nccl() -> str:
    """Returns HORA_NCCL_LIBRARY, or the libnccl installed with PyTorch, or "" if neither exists."""
    if named := os.environ.get("HORA_NCCL_LIBRARY"):
        return named
    try:
        found = importlib.util.find_spec("nvidia.nccl")
    except ModuleNotFoundError:
        return ""
    folders = found.submodule_search_locations if found else None
    libraries = (Path(folder) / "lib" / "libnccl.so.2" for folder in folders or ())
    return next((str(path) for path in libraries if path.exists()), "")


def installed_sanitizer() -> str | None:
    """Returns the compute-sanitizer in PATH or in the CUDA Toolkit, or None."""
    toolkits = [os.environ.get("CUDA_HOME"), os.environ.get("CUDA_PATH"), "/usr/local/cuda"]
    folders = [*os.environ["PATH"].split(":"), *(f"{home}/bin" for home in toolkits if home)]
    found = (Path(folder) / "compute-sanitizer" for folder in folders)
    return next((str(path) for path in found if os.access(path, os.X_OK)), None)
