"""The bits of the ``_core.Vote`` by which the ranks decide together what to reduce."""

# The place at which a rank votes. A rank votes again until no other rank is at an earlier place,
# because some ranks may read gradients or call synchronize() while the others are in step().
IN_READ, IN_SYNCHRONIZE, IN_SCALER, IN_STEP = 1, 2, 4, 8
DUE = 1 << 4  # a backward pass or a step has run since the last reduction
CHANGED, UNCHANGED = 1 << 5, 1 << 6  # whether the script has changed the reduced gradients
KEPT = 1 << 7  # the script has not replaced all of the reduced gradients
IRREGULAR = 1 << 8  # requires_grad does not tell which gradients take part
INVALID = 1 << 9  # the script has changed a gradient that the reducer owns
OVERRUN = 1 << 10  # a gradient has had an extra backward pass
ACCESSED = 1 << 11  # the script has accessed gradients of which copies are in flight
IN_PLACE = 1 << 12  # gradients are reduced in place, so their reduction cannot be repeated
_FLAG_BITS, _CHECKSUM_BITS = 16, 32
_CHECKSUM_MASK = (1 << _CHECKSUM_BITS) - 1
VOTE_BITS = _FLAG_BITS + 2 * _CHECKSUM_BITS


def vote_for(checksum: int) -> int:
    """Returns the bits of a vote that hold a checksum and its complement."""
    return (
        (checksum & _CHECKSUM_MASK) << _CHECKSUM_BITS | ~checksum & _CHECKSUM_MASK
    ) << _FLAG_BITS


def checksums_differ(votes: int) -> bool:
    """Returns whether a bit is set in one rank's checksum and clear in another's."""
    return bool(votes >> _FLAG_BITS & votes >> _FLAG_BITS + _CHECKSUM_BITS)
