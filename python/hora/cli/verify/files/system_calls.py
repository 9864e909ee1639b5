"""The system calls of Linux that take a path, or that change a file through any descriptor."""

from __future__ import annotations

import platform
from enum import Enum, auto
from typing import NamedTuple

MACHINES = "x86_64", "aarch64"
AT_SYMLINK_NOFOLLOW = 0x100
AT_REMOVEDIR = 0x200
AT_SYMLINK_FOLLOW = 0x400
AT_EMPTY_PATH = 0x1000


class Effect(Enum):
    """What a call does with its files."""

    READ = auto()
    OPEN = auto()
    WRITE = auto()
    CREATE = auto()
    CHANGE_ATTRIBUTES = auto()
    LINK = auto()
    RENAME = auto()
    UNLINK = auto()
    REMOVE_FOLDER = auto()
    BIND = auto()
    CONNECT = auto()
    GET_FOLDER = auto()


class Call(NamedTuple):
    """A system call.

    Attributes:
        numbers: Its number on each of ``MACHINES``, or None if it does not exist there.
        effect: What it does.
        arguments: A letter for each argument: ``p`` for a path, ``d`` for the descriptor at which
            the next path starts, ``f`` for the flags, and ``-`` for any other one. A ``d`` without
            a path denotes the file itself.
        follows: Whether it follows a symbolic link in the last component, unless a flag says
            otherwise.
    """

    numbers: tuple[int, int | None]
    effect: Effect
    arguments: str
    follows: bool = False


_ATTRIBUTES = Effect.CHANGE_ATTRIBUTES
CALLS = {
    "access": Call((21, None), Effect.READ, "p", True),
    "chdir": Call((80, 49), Effect.READ, "p", True),
    "execve": Call((59, 221), Effect.READ, "p", True),
    "execveat": Call((322, 281), Effect.READ, "dp--f", True),
    "faccessat": Call((269, 48), Effect.READ, "dp", True),
    "faccessat2": Call((439, 439), Effect.READ, "dp-f", True),
    "getxattr": Call((191, 8), Effect.READ, "p", True),
    "inotify_add_watch": Call((254, 27), Effect.READ, "-p", True),
    "lgetxattr": Call((192, 9), Effect.READ, "p"),
    "listxattr": Call((194, 11), Effect.READ, "p", True),
    "llistxattr": Call((195, 12), Effect.READ, "p"),
    "lstat": Call((6, None), Effect.READ, "p"),
    "newfstatat": Call((262, 79), Effect.READ, "dp-f", True),
    "readlink": Call((89, None), Effect.READ, "p"),
    "readlinkat": Call((267, 78), Effect.READ, "dp"),
    "stat": Call((4, None), Effect.READ, "p", True),
    "statfs": Call((137, 43), Effect.READ, "p", True),
    "statx": Call((332, 291), Effect.READ, "dpf", True),
    "creat": Call((85, None), Effect.OPEN, "p", True),
    "open": Call((2, None), Effect.OPEN, "pf", True),
    "openat": Call((257, 56), Effect.OPEN, "dpf", True),
    "truncate": Call((76, 45), Effect.WRITE, "p", True),
    "mkdir": Call((83, None), Effect.CREATE, "p"),
    "mkdirat": Call((258, 34), Effect.CREATE, "dp"),
    "mknod": Call((133, None), Effect.CREATE, "p"),
    "mknodat": Call((259, 33), Effect.CREATE, "dp"),
    "symlink": Call((88, None), Effect.CREATE, "-p"),
    "symlinkat": Call((266, 36), Effect.CREATE, "-dp"),
    "chmod": Call((90, None), _ATTRIBUTES, "p", True),
    "chown": Call((92, None), _ATTRIBUTES, "p", True),
    "fchmod": Call((91, 52), _ATTRIBUTES, "d"),
    "fchmodat": Call((268, 53), _ATTRIBUTES, "dp", True),
    "fchmodat2": Call((452, 452), _ATTRIBUTES, "dp-f", True),
    "fchown": Call((93, 55), _ATTRIBUTES, "d"),
    "fchownat": Call((260, 54), _ATTRIBUTES, "dp--f", True),
    "fremovexattr": Call((199, 16), _ATTRIBUTES, "d"),
    "fsetxattr": Call((190, 7), _ATTRIBUTES, "d"),
    "futimesat": Call((261, None), _ATTRIBUTES, "dp", True),
    "ioctl": Call((16, 29), _ATTRIBUTES, "d"),  # the filter selects the requests of chattr
    "lchown": Call((94, None), _ATTRIBUTES, "p"),
    "lremovexattr": Call((198, 15), _ATTRIBUTES, "p"),
    "lsetxattr": Call((189, 6), _ATTRIBUTES, "p"),
    "removexattr": Call((197, 14), _ATTRIBUTES, "p", True),
    "setxattr": Call((188, 5), _ATTRIBUTES, "p", True),
    "utime": Call((132, None), _ATTRIBUTES, "p", True),
    "utimensat": Call((280, 88), _ATTRIBUTES, "dp-f", True),
    "utimes": Call((235, None), _ATTRIBUTES, "p", True),
    "link": Call((86, None), Effect.LINK, "pp"),
    "linkat": Call((265, 37), Effect.LINK, "dpdpf"),
    "rename": Call((82, None), Effect.RENAME, "pp"),
    "renameat": Call((264, 38), Effect.RENAME, "dpdp"),
    "renameat2": Call((316, 276), Effect.RENAME, "dpdpf"),
    "unlink": Call((87, None), Effect.UNLINK, "p"),
    "unlinkat": Call((263, 35), Effect.UNLINK, "dpf"),
    "rmdir": Call((84, None), Effect.REMOVE_FOLDER, "p"),
    "bind": Call((49, 200), Effect.BIND, ""),
    "connect": Call((42, 203), Effect.CONNECT, ""),
    "getcwd": Call((79, 17), Effect.GET_FOLDER, ""),
}

# These reach files without the calls above, or change the meaning of paths. They fail as on an
# older kernel, and so do all calls from FIRST_UNKNOWN on. Libraries then use the calls above.
UNAVAILABLE = {
    "chroot": (161, 51),
    "io_uring_setup": (425, 425),
    "mount": (165, 40),
    "move_mount": (429, 429),
    "open_by_handle_at": (304, 265),
    "openat2": (437, 437),
    "pivot_root": (155, 41),
    "setns": (308, 268),
}
FIRST_UNKNOWN = 463
MMAP = 9, 222
SECCOMP = 317, 277


def number_of(numbers: tuple[int, int | None]) -> int | None:
    """Returns the number of a call on this machine, which must be one of ``MACHINES``."""
    return numbers[MACHINES.index(platform.machine())]
