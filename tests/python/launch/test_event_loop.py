import os
import selectors

import pytest
from hora.launch.ranks.event_loop import handle_ready


@pytest.mark.parametrize("reused", [False, True])
def test_what_a_handler_has_closed_is_not_handled(reused):
    """Both pipes are ready at once; whichever comes first closes the other."""
    ends = [os.pipe(), os.pipe()]
    handled = []
    with selectors.DefaultSelector() as selector:

        def handle(mine: int, other: int) -> None:
            handled.append(mine)
            selector.unregister(other)
            if reused:  # its number belongs to something new, which has no event yet
                selector.register(other, selectors.EVENT_READ, lambda: handled.append(other))

        for (mine, write_end), (other, _) in zip(ends, reversed(ends), strict=True):
            os.write(write_end, b"x")
            selector.register(mine, selectors.EVENT_READ, lambda a=mine, b=other: handle(a, b))
        handle_ready(selector, 0)
    for end in sum(ends, ()):
        os.close(end)
    assert len(handled) == 1
