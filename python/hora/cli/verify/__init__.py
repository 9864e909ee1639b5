"""``hora verify``: compares the gradients of a converted script with those of its original.

``jobs`` runs each script in the processes of ``worker``, which make the runs comparable and write
``records``. ``comparison`` decides on the result, and ``causes`` explains a difference. ``notes``
adds the facts that do not change the result. Only the worker imports PyTorch. ``files`` keeps the
scripts from changing the user's files.
"""

from __future__ import annotations

import argparse
import os
import sys
import textwrap
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from hora.cli.arguments import ArgumentParser
from hora.cli.interrupts import Interrupted, raise_on_signal
from hora.cli.verify import jobs, notes
from hora.cli.verify.comparison import Status, Verdict, check_reference, compare
from hora.cli.verify.files import discarded
from hora.cli.verify.files.overlay import ProtectionError
from hora.cli.verify.jobs import Task
from hora.cli.verify.records import MANUAL, Run

_RANKS = 3  # most batch sizes then give unequal parts
_STEPS = 10
_COLUMNS = 100
_WITHOUT_ORIGINAL = (
    "The reference was the same script on one rank. That cannot find a mistake that also changes "
    "the training on one rank, such as a changed loss or a term that has lost its gradient. To "
    "find those, pass --original."
)


def main(argv: Sequence[str]) -> int:
    """Runs ``hora verify``, and returns a ``Status``, or 128 plus the number of a signal."""
    args, command = parse(argv)
    runs: list[Run] = []
    with raise_on_signal():
        try:
            verdict = _verify(args, command, partial(_run, runs))
        except Interrupted as error:
            print("hora verify: interrupted; all processes have exited", file=sys.stderr)
            return 128 + int(error.args[0])
        except ProtectionError as error:
            verdict = Verdict(Status.NOT_COMPARED, [f"NOT COMPARED: {error}."])
        except OSError as error:  # the interpreter's status 1 would mean a difference
            print(f"hora verify: cannot run the scripts: {error}", file=sys.stderr)
            return Status.NOT_COMPARED
    paragraphs = verdict.paragraphs
    if args.original is None and any(each.startswith("--original") for each in command[1:]):
        paragraphs.append("The script got --original. Put the options of hora verify before it.")
    elif args.original is None and verdict.status is Status.AGREE:
        paragraphs.append(_WITHOUT_ORIGINAL)
    print("\n\n".join(map(_wrap, paragraphs + notes.notes_on(runs))))
    return verdict.status


def parse(argv: Sequence[str]) -> tuple[argparse.Namespace, list[str]]:
    """Returns the options, and the script with its arguments. Exits after a usage error."""
    parser = _parser()
    # argparse would remove a "--" from the script's arguments.
    count = len(argv) - len(parser.parse_args(argv).command)
    count -= count > 0 and argv[count - 1] == "--"
    args, command = parser.parse_args(argv[:count]), list(argv[count:])
    if command[:1] == ["--"]:
        del command[0]
    if not command:
        parser.error("the script is missing, as in: hora verify --original single.py train.py")
    for script in (command[0], args.original):
        if script is not None and not os.path.isfile(script):
            parser.error(f"{script!r} is not a file. Pass the path of a script, without 'python'")
    if args.size < 2:
        parser.error(f"-np must be at least 2, got {args.size}")
    if args.steps < 1:
        parser.error(f"--steps must be at least 1, got {args.steps}")
    args.keep = list(map(os.path.expanduser, args.keep))  # a shell does not expand --keep=~/data
    for folder in args.keep:
        if not discarded.may_be_kept(folder):
            parser.error(
                f"--keep {folder!r} contains the working directory, so the script could replace "
                "your checkpoints with wrong ones. Pass only the folder or the file of the download"
            )
    return args, command


def _parser() -> ArgumentParser:
    parser = ArgumentParser(
        prog="hora verify",
        usage="hora verify [--original FILE] [-np N] [--steps N] [--keep DIR] [--] script "
        "[arguments ...]",
        description="Check that a converted script trains like its original. The command runs the "
        "first steps of the original in one process and those of the script on several ranks, with "
        "the same arguments, and compares the gradients of each step. It also compares each call "
        "of hvd.data_parallel with the undivided function, which finds a wrong count, a wrong "
        "dimension, rows that interact, and results that depend on the padding. Options must come "
        "before the script; everything after it is passed to both scripts.",
        epilog="Outside the folders of --keep, no file changes and no new file remains: the "
        "scripts write to temporary copies in TMPDIR. Exit status: 0 if the gradients agree, 1 if "
        "they differ or the ranks do not train together, 2 if they could not be compared.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "--original",
        metavar="FILE",
        help="the script before its conversion (default: the converted script on one rank, which "
        "finds fewer mistakes)",
    )
    parser.add_argument(
        "-np",
        "-n",
        "--num-proc",
        dest="size",
        type=int,
        default=_RANKS,
        metavar="N",
        help=f"number of ranks (default: {_RANKS})",
    )
    parser.add_argument(
        "--steps",
        type=int,
        default=_STEPS,
        metavar="N",
        help=f"number of steps to compare, of all optimizers together (default: {_STEPS})",
    )
    parser.add_argument(
        "--keep",
        action="append",
        default=[],
        metavar="DIR",
        help="a folder for downloads, in which the scripts change the real files. Repeat the "
        "option for several folders. Keep nothing that the scripts compute, because the command "
        "changes their random numbers, batches and updates",
    )
    parser.add_argument("command", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    return parser


def _verify(
    args: argparse.Namespace, command: list[str], run: Callable[[Task, str], Run]
) -> Verdict:
    converted = Task(command, args.size, args.steps, kept=args.keep)
    single = replace(converted, size=1)
    if args.original is not None:
        single = replace(single, command=[args.original, *command[1:]], is_distributed=False)
    reference = run(single, "")
    if reference.failure and reference.lacked_autocast:  # a kernel may accept only 16 bits
        single, converted = (replace(each, keeps_autocast=True) for each in (single, converted))
        reference = run(single, " again, with its autocast")
    if verdict := check_reference(reference):
        return verdict
    statistics = {x: y for step in reference.steps for x, y in step.statistics.items()}
    has_manual_steps = all(step.optimizer == MANUAL for step in reference.steps)
    converted = replace(converted, statistics=statistics, has_manual_steps=has_manual_steps)
    return compare(reference, run(converted, ""), _FurtherRuns(run, single, converted, reference))


@dataclass(frozen=True)
class _FurtherRuns:
    """Implements ``FurtherRuns``. ``first`` is the finished run of ``single``."""

    run: Callable[[Task, str], Run]
    single: Task
    converted: Task
    first: Run

    def reference(self, steps: int, *, has_other_seeds: bool) -> Run:
        task = replace(self.single, steps=steps, has_other_seeds=has_other_seeds)
        return self.run(task, " again, to rule out randomness")

    def on_one_rank(self, steps: int) -> Run:
        if self.single.is_distributed:
            return self.first
        return self.run(replace(self.converted, size=1, steps=steps), ", to find the cause")

    def with_examined_totals(self, steps: int) -> Run:
        task = replace(self.converted, steps=steps, examines_totals=True)
        return self.run(task, " again, to find the cause")

    def with_own_noise(self, steps: int) -> Run:
        task = replace(self.converted, steps=steps, keeps_noise=True)
        return self.run(task, " again, with its own random numbers")


def _run(runs: list[Run], task: Task, purpose: str) -> Run:
    """Runs a task, and appends the result to ``runs``."""
    print(f"hora verify: running {task.label}{purpose}", file=sys.stderr, flush=True)
    runs.append(jobs.run(task))
    return runs[-1]


def _wrap(paragraph: str) -> str:
    """Wraps the lines without an indentation. The others are code or a table."""
    fill = partial(textwrap.fill, width=_COLUMNS, break_long_words=False, break_on_hyphens=False)
    return "\n".join(line if line[:1] == " " else fill(line) for line in paragraph.split("\n"))
