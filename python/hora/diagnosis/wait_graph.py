"""The wait-for graph of a job: which rank waits for which, up to the root or the cycle.

The graph is a pure function of the ranks' reports. Each rank is sampled at a slightly different
moment, so a cycle is a deadlock only if all of its waits began well before the first sample.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from hora._internal.message_text import ranks_text
from hora.diagnosis.advice import NEW_RANK_REMEDY, advise
from hora.diagnosis.call_site import CallSite, admits_new_ranks, call_site
from hora.diagnosis.collect import ABSENCES, RankReport
from hora.diagnosis.waits import Operation, Wait, find_waits

_MIN_HANG_S = 1.0  # also covers the age of a cached report and a message in flight
# A collective that only a background thread waits for may overlap with computation. DDP waits in
# this way too, so such a wait is part of a deadlock once it has lasted this long.
_MIN_BACKGROUND_HANG_S = 10.0
_MAX_STEPS = 5

_Node = int | Operation


@dataclass(frozen=True)
class Hang:
    """A chain of waiting ranks that ends at a root or in a cycle. Names are not escaped."""

    steps: tuple[str, ...]  # one sentence per wait
    conclusion: str  # the state of the root, or the cycle, and a remedy
    roots: list[int]  # the ranks at the end of the chain; empty for a cycle
    deadlock: list[int]  # the ranks of the cycle, if it is certain that none of them can continue
    cause: str  # equal for all chains with the same root at the same place, or the same cycle
    is_fault: bool  # a deadlock, or a root that cannot run

    @property
    def text(self) -> str:
        """The steps and the conclusion as one paragraph."""
        return " ".join([*self.steps, self.conclusion])


class _Link(NamedTuple):
    """The place of a waiting rank in its chain."""

    next: int  # the rank that it waits for
    last: int  # the last waiting rank before the root, or the first rank of the cycle
    length: int  # the number of waits up to the root or the cycle


class WaitGraph:
    """Takes time and memory in proportion to the ranks and the members of their operations."""

    def __init__(
        self, reports: Iterable[RankReport], window_s: float = 0.0, *, with_timed_out: bool = False
    ) -> None:
        """``window_s`` is the duration of the collection.

        ``with_timed_out`` includes the waits that a timeout has just ended.
        """
        self._reports = {each.rank: each for each in reports}
        self._window_s = window_s
        self.waits: dict[int, Wait] = find_waits(self._reports, with_timed_out)
        self._waiters: dict[Operation, list[int]] = defaultdict(list)
        for rank, wait in sorted(self.waits.items()):
            self._waiters[wait.operation].append(rank)
        self._awaited_in: dict[int, list[Operation]] = defaultdict(list)
        for operation in self._waiters:
            for rank in operation.missing:
                self._awaited_in[rank].append(operation)
        self._links: dict[int, _Link] = {}
        self._cycles: dict[int, list[int]] = {}  # by their first rank
        self._deadlocks: dict[int, list[int]] = {}  # by the first rank of their cycle
        self._steps: dict[Operation, str] = {}
        self._endings: dict[object, Hang] = {}  # without steps; chains with one end share them
        # A chain leads to the most serious of its ends.
        roots = sorted(rank for rank in self._awaited_in if rank not in self.waits)
        self._link_cycles(self._stuck(filter(self._is_certain, self.waits)), is_certain=True)
        self._link_waiters([rank for rank in roots if self._state(rank) != "ok"])
        self._link_waiters([rank for rank in roots if self._state(rank) == "ok"])
        self._link_cycles(set(self.waits) - set(self._links), is_certain=False)

    @property
    def deadlock(self) -> list[int]:
        """The ranks of all deadlocks, without the ranks that only wait for one."""
        return sorted({rank for ranks in self._deadlocks.values() for rank in ranks})

    @property
    def blocked(self) -> list[int]:
        """The ranks whose chain ends in a deadlock, or at a rank that cannot run."""
        return sorted(
            rank for rank in self._links if self._has_waited(rank) and self._is_fault(rank)
        )

    def main_hang(self, suspects: Container[int] | None = None) -> Hang | None:
        """Returns the longest chain to a deadlock, a failed root, or else the busiest root.

        If ``suspects`` is given, the waits of all other ranks are normal.
        """
        chains: dict[int, list[int]] = defaultdict(list)  # by their root or cycle
        for rank, link in sorted(self._links.items()):
            is_uncertain = link.last in self._cycles and link.last not in self._deadlocks
            is_suspect = suspects is None or rank in suspects
            if is_suspect and self._has_waited(rank) and not is_uncertain:
                is_cycle = link.last in self._cycles
                chains[link.last if is_cycle else self._links[link.last].next].append(rank)
        if not chains:
            return None
        end = max(chains, key=lambda r: (r in self._cycles, self._state(r) != "ok", len(chains[r])))
        if end in self._cycles:
            return self.hang_of(end)
        return self.hang_of(max(chains[end], key=lambda rank: self._links[rank].length))

    def hang_of(self, rank: int) -> Hang | None:
        """Returns the chain that starts at ``rank``, or None if it waits for no rank."""
        if (link := self._links.get(rank)) is None:
            return None
        cycle = self._cycles.get(link.last, [])
        # The steps of a cycle follow in a fixed order, so that its ranks get the same text.
        is_in_deadlock = rank in self._deadlocks.get(link.last, ())
        count = 0 if is_in_deadlock else link.length
        shown = [rank][:count]
        while len(shown) < min(count, _MAX_STEPS - 1):
            shown.append(self._links[shown[-1]].next)
        end = cycle
        if not cycle and count > len(shown):
            end = [link.last]
        total = count + len(cycle)
        shown = [*shown, *end[: _MAX_STEPS - len(shown)]]
        steps = list(dict.fromkeys(self._describe_wait(each) for each in shown))
        if omitted := total - len(shown):
            noun = "ranks" if omitted > 1 else "rank"
            gap = f"The chain continues through {omitted} more {noun}."
            steps.insert(len(steps) - (not cycle), gap)
        return replace(self._ending(link.last), steps=tuple(steps))

    def _state(self, rank: int) -> str:
        return self._reports[rank].state if rank in self._reports else "unresponsive"

    def _has_waited(self, rank: int) -> bool:
        return self.waits[rank].age_s >= _MIN_HANG_S

    def _is_fault(self, rank: int) -> bool:
        last = self._links[rank].last
        if last in self._cycles:
            return last in self._deadlocks
        return self._state(self._links[last].next) != "ok"

    def _is_certain(self, rank: int) -> bool:
        wait = self.waits[rank]
        minimum_s = _MIN_HANG_S if wait.blocks_main_thread else _MIN_BACKGROUND_HANG_S
        return wait.has_timed_out or wait.age_s >= self._window_s + minimum_s

    def _stuck(self, waiting: Iterable[int]) -> set[int]:
        """Returns those of ``waiting`` that stay blocked even if all other ranks continue."""
        stuck = set(waiting)
        needed = {each: 1 if each.needs_any else len(each.missing) for each in self._waiters}
        released = deque(rank for rank in self._awaited_in if rank not in stuck)
        while released:
            for operation in self._awaited_in.get(released.popleft(), ()):
                needed[operation] -= 1
                if needed[operation] == 0:
                    released += [rank for rank in self._waiters[operation] if rank in stuck]
                    stuck.difference_update(self._waiters[operation])
        return stuck

    def _link_cycles(self, ranks: set[int], *, is_certain: bool) -> None:
        """Finds one cycle in each component of ``ranks``, and the chains to those cycles."""
        ends = []
        for component in self._components(ranks):
            path: dict[int, int] = {}  # maps each rank to the next
            rank = min(component)
            while rank not in path:
                path[rank] = min(self.waits[rank].operation.missing & component)
                rank = path[rank]
            cycle = list(path)[list(path).index(rank) :]
            first = min(cycle)
            self._cycles[first] = cycle[cycle.index(first) :] + cycle[: cycle.index(first)]
            self._links.update({rank: _Link(path[rank], first, 0) for rank in cycle})
            if is_certain:
                self._deadlocks[first] = sorted(component)
            ends += cycle
        self._link_waiters(ends)

    def _components(self, ranks: set[int]) -> Iterator[set[int]]:
        """Yields the strongly connected components that have a cycle (Kosaraju's algorithm).

        Operations are nodes too, so that M ranks that wait for N ranks make M + N edges.
        """

        def awaited(node: _Node) -> Iterable[_Node]:
            return [self.waits[node].operation] if isinstance(node, int) else node.missing & ranks

        def waiting(node: _Node) -> Iterable[_Node]:
            if isinstance(node, int):
                return self._awaited_in.get(node, ())
            return ranks.intersection(self._waiters[node])

        visited: set[_Node] = set()
        order = [node for rank in sorted(ranks) for node in _postorder(rank, awaited, visited)]
        visited.clear()
        for start in reversed(order):
            nodes = _postorder(start, waiting, visited)
            if len(component := {node for node in nodes if isinstance(node, int)}) > 1:
                yield component

    def _link_waiters(self, ends: Sequence[int]) -> None:
        """Gives each rank without a chain its shortest chain to one of ``ends``."""
        queue = list(ends)
        visited = set()
        for awaited in queue:
            link = self._links.get(awaited)
            for operation in self._awaited_in.get(awaited, ()):
                if operation in visited:
                    continue
                visited.add(operation)
                for rank in self._waiters[operation]:
                    if rank in self._links:
                        continue
                    last, length = (link.last, link.length + 1) if link else (rank, 1)
                    self._links[rank] = _Link(awaited, last, length)
                    queue.append(rank)

    def _describe_wait(self, rank: int) -> str:
        operation = self.waits[rank].operation
        if operation not in self._steps:
            waiters = self._waiters[operation]
            awaited = "any rank" if operation.needs_any else ranks_text(operation.missing)
            verb = "waits" if len(waiters) == 1 else "wait"
            self._steps[operation] = (
                f"{ranks_text(waiters).capitalize()} {verb} for {awaited} "
                f"in {operation.description}."
            )
        return self._steps[operation]

    def _ending(self, last: int) -> Hang:
        is_cycle = last in self._cycles
        key = last if is_cycle else self.waits[last].operation
        if key not in self._endings:
            self._endings[key] = self._end_in_cycle(last) if is_cycle else self._end_at_root(last)
        return self._endings[key]

    def _end_in_cycle(self, first: int) -> Hang:
        cycle = self._cycles[first]
        deadlock = self._deadlocks.get(first, [])
        ranks = ranks_text(deadlock or cycle)
        if deadlock:
            text = f"This is a deadlock: {ranks} wait for each other."
        else:
            text = f"{ranks.capitalize()} appear to wait for each other."
        is_survivor = [admits_new_ranks(self._reports[rank].stack) for rank in deadlock or cycle]
        if any(is_survivor) and not all(is_survivor):
            text += f" {NEW_RANK_REMEDY}"
        else:
            advice = (self._advice(rank, is_cycle=True) for rank in cycle[:_MAX_STEPS])
            default = "Issue the operations in the same order on every rank."
            text += f" {next(filter(None, advice), default)}"
        return Hang((), text, [], deadlock, f"cycle of {ranks}", bool(deadlock))

    def _end_at_root(self, last: int) -> Hang:
        root = self._links[last].next
        state = self._state(root)
        missing = self.waits[last].operation.missing
        roots = sorted(r for r in missing if r not in self.waits and self._state(r) == state)
        site = CallSite()
        report = self._reports.get(root)
        if state == "ok":
            site = call_site(self._reports[root].stack, self._reports[last].stack)
        host = f" on {report.host}" if report and report.host else ""
        running = f"is not waiting for another rank{site.description}"
        text = f"Rank {root}{host} {running if state == 'ok' else ABSENCES[state][0]}."
        if others := [rank for rank in roots if rank != root]:
            same = "not waiting either" if state == "ok" else "in the same state"
            text += f" {ranks_text(others).capitalize()} {'are' if others[1:] else 'is'} {same}."
        if state == "ok" and (advice := self._advice(last, is_cycle=False)):
            text += f" {advice}"
        return Hang((), text, roots, [], f"rank {root} {state} {site.place}", state != "ok")

    def _advice(self, rank: int, *, is_cycle: bool) -> str:
        waiter = self._reports[rank]
        late = self._reports[self._links[rank].next]
        return advise(waiter, self.waits[rank].operation, late, is_cycle=is_cycle)


def _postorder(
    start: _Node, successors: Callable[[_Node], Iterable[_Node]], visited: set[_Node]
) -> Iterator[_Node]:
    """Yields the unvisited nodes that ``start`` reaches, and adds them to ``visited``."""
    stack = [] if start in visited else [(start, iter(successors(start)))]
    visited.add(start)
    while stack:
        node = next((each for each in stack[-1][1] if each not in visited), None)
        if node is None:
            yield stack.pop()[0]
        else:
            visited.add(node)
            stack.append((node, iter(successors(node))))
