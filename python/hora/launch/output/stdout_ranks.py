"""``--stdout-ranks``: the ranks whose stdout is shown."""

from __future__ import annotations

import re
from dataclasses import dataclass

from hora.errors import UsageError

FLAG = "--stdout-ranks"
_RANGE = re.compile(r"([0-9]{1,9})(?:-([0-9]{1,9}))?")
# The variables with the rank of a task. mpirun may run inside a step of srun.
_SRUN_RANK = "$SLURM_PROCID"
_MPI_RANK = "${OMPI_COMM_WORLD_RANK:-$PMI_RANK}"


@dataclass(frozen=True)
class StdoutRanks:
    """A set of global ranks."""

    ranges: tuple[range, ...]

    @classmethod
    def parse(cls, text: str) -> StdoutRanks:
        """Reads a list such as "0,4-7". Raises ValueError."""
        matches = [_RANGE.fullmatch(item.strip()) for item in text.split(",")]
        ranges = [range(int(each[1]), int(each[2] or each[1]) + 1) for each in matches if each]
        if len(ranges) < len(matches) or not all(ranges):
            raise ValueError(f"{text!r} is not a list of ranks, such as 0 or 0,4-7")
        return cls(tuple(ranges))

    def __contains__(self, rank: int) -> bool:
        return any(rank in each for each in self.ranges)

    def __str__(self) -> str:
        return ",".join(f"{r[0]}-{r[-1]}" if len(r) > 1 else str(r[0]) for r in self.ranges)

    def validate(self, size: int) -> None:
        """Raises UsageError if a job of ``size`` ranks has none of these, and so shows nothing."""
        if all(each.start >= size for each in self.ranges):
            raise UsageError(f"{FLAG} {self}: the last rank of this job is {size - 1}")

    def shell_wrapper(self, is_srun: bool) -> list[str]:
        """Returns an argv prefix that discards the stdout of the other tasks without hora."""
        tests = " || ".join(f"[ $(($1 >= {r.start} && $1 < {r.stop})) = 1 ]" for r in self.ranges)
        rank = _SRUN_RANK if is_srun else _MPI_RANK
        return [
            "sh",
            "-c",
            f'shown() {{ {tests}; }}; shown {rank} || exec >/dev/null; exec "$@"',
            "sh",
        ]
