"""The seccomp filter that stops a process at the system calls that the tracer must see."""

from __future__ import annotations

import ctypes
import errno
import platform
import struct

from hora.cli.verify.files import system_calls
from hora.cli.verify.files.ptrace import call_libc
from hora.cli.verify.files.system_calls import AT_EMPTY_PATH, CALLS, Call, Effect, number_of

_AUDIT_ARCH = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
_PR_SET_NO_NEW_PRIVS = 38
_SET_MODE_FILTER = _FLAG_TSYNC = 1
_CHATTR_REQUESTS = 0x40086602, 0x401C5820  # FS_IOC_SETFLAGS, FS_IOC_FSSETXATTR

# The instructions of classic BPF, the offsets in struct seccomp_data, and the filter's results.
_LOAD, _IF_EQUAL, _IF_AT_LEAST, _IF_ANY_BIT, _RETURN = 0x20, 0x15, 0x35, 0x45, 0x06
_NUMBER, _ARCH, _ARGUMENTS = 0, 4, 16
_ALLOW, _TRACE, _REJECT = 0x7FFF0000, 0x7FF00000, 0x00050000 | errno.ENOSYS


def install() -> None:
    """Filters all threads of this process and its future children.

    Without a tracer, the selected calls fail, so no process can change a file unobserved.
    """
    instructions = _program()
    code = ctypes.create_string_buffer(b"".join(instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    call_libc("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    number = number_of(system_calls.SECCOMP)
    if call_libc("syscall", number, _SET_MODE_FILTER, _FLAG_TSYNC, program):
        raise OSError(errno.EBUSY, "a thread has another seccomp filter")


def _program() -> list[bytes]:
    reject = [_instruction(_RETURN, _REJECT)]
    program = [
        _instruction(_LOAD, _ARCH),
        _instruction(_IF_EQUAL, _AUDIT_ARCH[platform.machine()], skip_if_true=1),
        *reject,
        _instruction(_LOAD, _NUMBER),
        *_when(_IF_AT_LEAST, system_calls.FIRST_UNKNOWN, reject),
    ]
    rules = [(call.numbers, _rule(name, call)) for name, call in CALLS.items()]
    rules += [(numbers, reject) for numbers in system_calls.UNAVAILABLE.values()]
    for numbers, rule in rules:
        if (number := number_of(numbers)) is not None:
            program += _when(_IF_EQUAL, number, rule)
    return [*program, _instruction(_RETURN, _ALLOW)]


def _rule(name: str, call: Call) -> list[bytes]:
    allow, trace = [_instruction(_RETURN, _ALLOW)], [_instruction(_RETURN, _TRACE)]
    if name == "ioctl":
        tests = [each for x in _CHATTR_REQUESTS for each in _when(_IF_EQUAL, x, trace)]
        return [_instruction(_LOAD, _ARGUMENTS + 8), *tests, *allow]
    if call.effect is Effect.READ and "f" in call.arguments:  # glibc implements fstat that way
        flags = _instruction(_LOAD, _ARGUMENTS + 8 * call.arguments.index("f"))
        return [flags, *_when(_IF_ANY_BIT, AT_EMPTY_PATH, allow), *trace]
    return trace


def _when(test: int, value: int, body: list[bytes]) -> list[bytes]:
    return [_instruction(test, value, skip_if_false=len(body)), *body]


def _instruction(code: int, value: int, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
    return struct.pack("HBBI", code, skip_if_true, skip_if_false, value)
