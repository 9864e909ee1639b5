"""An Ethernet switch that delays every frame. Unlike netem, it needs no optional kernel module.

Usage: delay_switch.py DELAY_MS MAC...

It creates the devices tap0, tap1, ..., one for each address, and prints a line. It then forwards
frames until its standard input closes. Frames for other addresses, such as broadcasts, are dropped.
"""

import contextlib
import fcntl
import os
import select
import struct
import sys
import time
from collections import deque

_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_TAP_WITH_VIRTIO_HEADER = 0x0002 | 0x1000 | 0x4000  # IFF_TAP | IFF_NO_PI | IFF_VNET_HDR
_CHECKSUM_AND_SEGMENTATION = 0x1 | 0x2  # a frame then holds up to 64 KiB, which saves CPU time
_DESTINATION = slice(10, 16)  # follows the virtio header
_MAX_FRAME_BYTES = 66_000


def open_tap(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_WITH_VIRTIO_HEADER))
    fcntl.ioctl(tap, _TUNSETOFFLOAD, _CHECKSUM_AND_SEGMENTATION)
    return tap


def forward(poller: select.epoll, taps: dict[bytes, int], delay_s: float) -> None:
    queue: deque[tuple[float, int, bytes]] = deque()  # due time, destination and frame
    while True:
        # The timeout of epoll has a resolution of 1 ms, that of select 1 µs.
        timeout_s = max(0, queue[0][0] - time.monotonic()) if queue else None
        if sys.stdin in select.select([poller, sys.stdin], [], [], timeout_s)[0]:
            return
        for source, _ in poller.poll(0):
            frame = os.read(source, _MAX_FRAME_BYTES)
            if destination := taps.get(frame[_DESTINATION]):
                queue.append((time.monotonic() + delay_s, destination, frame))
        now = time.monotonic()
        while queue and queue[0][0] <= now:
            try:
                os.write(*queue.popleft()[1:])
            except OSError:
                pass  # the destination's link is down


def main() -> None:
    delay_ms, *addresses = sys.argv[1:]
    poller = select.epoll()
    taps = {}
    for index, address in enumerate(addresses):
        tap = taps[bytes.fromhex(address.replace(":", ""))] = open_tap(f"tap{index}")
        poller.register(tap, select.EPOLLIN)
    with contextlib.suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, -20)  # busy hosts must not lengthen the delay
    print("ready", flush=True)
    forward(poller, taps, float(delay_ms) / 1e3)


if __name__ == "__main__":
    main()
