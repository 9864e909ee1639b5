"""The vote by which the ranks decide together what to reduce. Nothing here communicates."""

from __future__ import annotations

from enum import IntEnum, auto
from functools import cache
from itertools import compress
from struct import Struct
from typing import NamedTuple

_FORMAT = Struct("<HII")  # one bit for each place and each flag; the two checksum fields
_CHECKSUM_MASK = (1 << 32) - 1
VOTE_BYTES = _FORMAT.size
VOTE_BITS = 8 * VOTE_BYTES

# In a ParameterVote, this index stands for the step as a whole. If it is stale, so are all copies.
# If it is sent, a hook has started the exchange of the ranks' weights.
WHOLE_STEP = -1


class Place(IntEnum):
    """The call in which a rank votes, in the order in which a step reaches them.

    A rank votes again until no other rank is at an earlier place, because some ranks may read
    gradients or call synchronize() while the others are in step().
    """

    READ = 0
    SYNCHRONIZE = 1
    SCALER = 2
    CLOSURE = 3  # step() before it calls the closure
    STEP = 4


class Vote(NamedTuple):
    """The vote of one rank, or the combined vote: the earliest place, and the OR of the rest."""

    place: Place = Place.STEP
    may_send_copies: bool = False  # the hooks send copies of CPU gradients
    is_irregular: bool = False  # requires_grad does not tell which gradients take part, and how
    is_stale: bool = False  # a copy in flight is not what the rank would send now
    is_kept: bool = False  # the script has not discarded all results of the last reduction
    may_be_discarded: bool = False  # it may have discarded one of them
    needs_buckets: bool = False  # the buckets of the GPU gradients are missing or outdated

    # The fields of a rank with local gradients.
    is_due: bool = False  # the gradients need a reduction
    is_invalid: bool = False  # a gradient that is reduced in place has changed, or memory is short

    # The fields of a rank with reduced gradients.
    is_changed: bool = False  # an identity or a version counter shows a change
    is_unchanged: bool = False  # none does
    is_unread: bool = False  # the checksum omits some gradients

    # The checksum of the reduced gradients.
    checksum_ones: int = 0  # the bits that are set in the checksum
    checksum_zeros: int = 0  # the bits that are clear in it

    def with_checksum(self, checksum: int) -> Vote:
        """Returns this vote with the low 32 bits of ``checksum``."""
        ones = checksum & _CHECKSUM_MASK
        zeros = ~checksum & _CHECKSUM_MASK
        return self._replace(checksum_ones=ones, checksum_zeros=zeros)

    @property
    def checksums_differ(self) -> bool:
        """Whether a bit is set in one rank's checksum and clear in another's."""
        return bool(self.checksum_ones & self.checksum_zeros)

    @property
    def may_be_disputed(self) -> bool:
        """Whether some ranks may have kept a result that others have discarded."""
        return self.is_kept and self.may_be_discarded


# The flags are the fields between the place and the checksum.
_FLAG_BITS = range(len(Place), len(Place) + len(Vote._fields) - 3)


def encode(vote: Vote) -> bytes:
    """Returns bytes whose bitwise OR over the ranks encodes the combined vote."""
    return _FORMAT.pack(_bits_of(vote[:-2]), vote.checksum_ones, vote.checksum_zeros)


def decode(data: bytes) -> Vote:
    """Inverts ``encode``."""
    bits, ones, zeros = _FORMAT.unpack(data)
    return Vote._make((*_fields_of(bits), ones, zeros))


@cache  # most steps repeat the same place and flags
def _bits_of(fields: tuple[int, ...]) -> int:
    place, *flags = fields
    return (1 << place) | sum(flag << bit for bit, flag in zip(_FLAG_BITS, flags, strict=True))


@cache
def _fields_of(bits: int) -> tuple[int, ...]:
    place = next(place for place in Place if bits & (1 << place))
    return place, *(bool(bits & (1 << bit)) for bit in _FLAG_BITS)


class Decision(IntEnum):
    """What all ranks do after a vote."""

    SKIP = auto()  # the ranks have the same reduced gradients
    REDUCE = auto()
    REPEAT = auto()  # discard the stale reductions, and then reduce
    COMPARE_ALL = auto()  # vote again, with the checksums of all gradients
    RAISE_INVALID = auto()  # complete the reductions, and then raise
    RAISE_DIVERGED = auto()


def decide(combined: Vote, is_average: bool) -> Decision:
    """Returns the decision. Only an average may be reduced again, which leaves it unchanged."""
    if combined.is_invalid:
        return Decision.RAISE_INVALID
    if combined.is_due:
        return Decision.REPEAT if combined.is_stale else Decision.REDUCE
    is_partial = combined.is_changed and combined.is_unchanged
    if is_partial and combined.is_unread:
        return Decision.COMPARE_ALL
    if not combined.checksums_differ:
        return Decision.SKIP
    if is_partial or (combined.is_kept and not is_average):
        return Decision.RAISE_DIVERGED
    return Decision.REDUCE


class ParameterVote(NamedTuple):
    """The further vote, which finds the parameters that a flag concerns: sets of indices."""

    with_gradient: frozenset[int] = frozenset()
    sent: frozenset[int] = frozenset()
    gathered: frozenset[int] = frozenset()  # sent as sparse rows
    stale: frozenset[int] = frozenset()
    kept: frozenset[int] = frozenset()  # still holds the result of the last reduction
    discarded: frozenset[int] = frozenset()  # the script has discarded that result
    sparse: frozenset[int] = frozenset()
    not_in_rows: frozenset[int] = frozenset()  # dense, or sparse in more than one dimension

    def encode(self, order: list[int]) -> bytes:
        """Returns one byte per parameter, with one bit per field."""
        flags = (int.from_bytes(bytes(map(field.__contains__, order)), "big") for field in self)
        return sum(each << bit for bit, each in enumerate(flags)).to_bytes(len(order), "big")

    @classmethod
    def decode(cls, data: bytes, order: list[int]) -> ParameterVote:
        """Inverts ``encode``."""
        masks = (1 << bit for bit in range(len(cls._fields)))
        return cls(*(frozenset(compress(order, map(mask.__and__, data))) for mask in masks))
