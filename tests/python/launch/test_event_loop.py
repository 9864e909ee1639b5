"""Dispatch of ready descriptors to their handlers."""

import os
import selectors

import pytest
from hora.launch.ranks.event_loop import handle_ready


@pytest.mark.parametrize("reused", [False, True])
def test_event_of_an_unregistered_descriptor_is_skipped(reused):
    """Both pipes are ready at once, and the first handler unregisters the other pipe."""
    ends = [os.pipe(), os.pipe()]
    handled = []
    with selectors.DefaultSelector() as selector:

        def handle(own: int, other: int) -> None:
            handled.append(own)
            selector.unregister(other)
            if reused:  # the descriptor number is registered again, with no event yet
                selector.register(other, selectors.EVENT_READ, lambda: handled.append(other))

        for (own, write_end), (other, _) in zip(ends, reversed(ends), strict=True):
            os.write(write_end, b"x")
            selector.register(own, selectors.EVENT_READ, lambda a=own, b=other: handle(a, b))
        handle_ready(selector, 0)
    for end in sum(ends, ()):
        os.close(end)
    assert len(handled) == 1
