"""Access to the registers and the memory of a thread that is stopped in a system call."""

from __future__ import annotations

import ctypes
import errno
import os
import platform
from collections.abc import Sequence
from typing import NamedTuple

from hora._internal.kernel_files import read_kernel_file
from hora.cli.verify.files.overlay import ProtectionError, failure

CONTINUE, CONTINUE_TO_RETURN, GET_EVENT_MESSAGE, SEIZE, LISTEN = 7, 24, 0x4201, 0x4206, 0x4208
PATH_MAX = 4096
_GET_REGISTERS, _SET_REGISTERS = 0x4204, 0x4205
_GENERAL_REGISTERS, _ARM_SYSTEM_CALL = 1, 0x404
_libc = ctypes.CDLL(None, use_errno=True)


class _Layout(NamedTuple):
    """The indices in ``struct user_regs_struct``."""

    length: int
    number: int
    arguments: Sequence[int]
    result: int
    program_counter: int
    instruction_bytes: int  # of the instruction that makes a system call


_IS_ARM = platform.machine() == "aarch64"
_LAYOUT = (
    _Layout(34, 8, range(6), 0, 32, 4)
    if _IS_ARM
    else _Layout(27, 15, (14, 13, 12, 7, 9, 8), 10, 16, 2)
)
_Registers = ctypes.c_long * _LAYOUT.length


def call_libc(name: str, *arguments: int | bytes | None) -> int:
    """Calls a function of the C library, and raises ``OSError`` if it fails."""
    values = (ctypes.c_long(x) if isinstance(x, int) else x for x in arguments)
    if (result := int(getattr(_libc, name)(*values))) == -1:
        raise failure(ctypes.get_errno())
    return result


def request(operation: int, thread: int, address: int = 0, data: int = 0) -> None:
    """Calls ``ptrace``. Raises ``ProcessLookupError`` if the thread was killed."""
    call_libc("ptrace", operation, thread, address, data)


class StoppedCall:
    """A system call at its start. Only the thread that traces the caller may use this object.

    Attributes:
        thread: The ID of the calling thread.
        number: That of the system call.
        arguments: Its six original arguments, as signed numbers.
    """

    def __init__(self, thread: int) -> None:
        self.thread = thread
        self._original = self._registers()
        self.number: int = self._original[_LAYOUT.number]
        self.arguments: list[int] = [self._original[index] for index in _LAYOUT.arguments]

    def read(self, address: int, size: int) -> bytes:
        """Returns the caller's memory. The result is shorter at the end of a mapping."""
        memory = self._open_memory(os.O_RDONLY)
        try:
            return os.pread(memory, size, address)
        except OSError:
            raise failure(errno.EFAULT) from None
        finally:
            os.close(memory)

    def write(self, address: int, data: bytes) -> None:
        """Changes the caller's memory."""
        memory = self._open_memory(os.O_WRONLY)
        try:
            if os.pwrite(memory, data, address) != len(data):
                raise failure(errno.EFAULT)
        finally:
            os.close(memory)

    def skip(self, result: int) -> None:
        """Makes the call return a result, or a negated error number, without any effect."""
        self._set({_LAYOUT.result: result}, number=-1)

    def replace(self, arguments: Sequence[int], number: int | None = None) -> None:
        """Changes the call. After its return, ``restore`` or ``repeat`` must follow."""
        self._set(dict(zip(_LAYOUT.arguments, arguments, strict=True)), number)

    def restore(self) -> None:
        """Restores the registers of the arguments, which the caller may use again."""
        self._set({_LAYOUT.result: self.result()})

    def repeat(self) -> None:
        """Makes the thread start the original call again."""
        counter = self._original[_LAYOUT.program_counter] - _LAYOUT.instruction_bytes
        # x86-64 passes the number in the register of the result.
        number = {} if _IS_ARM else {_LAYOUT.result: self.number}
        self._set({_LAYOUT.program_counter: counter} | number)

    def result(self) -> int:
        """Returns the result, once the call has returned."""
        return int(self._registers()[_LAYOUT.result])

    def _open_memory(self, flags: int) -> int:
        try:
            return os.open(f"/proc/{self.thread}/mem", flags)
        except PermissionError:
            name = read_kernel_file(f"/proc/{self.thread}/comm").strip()
            raise ProtectionError(
                f"The script has started {name!r}, which hides its memory, so hora verify cannot "
                "redirect its files. Do not start that program while you verify"
            ) from None

    def _registers(self) -> ctypes.Array[ctypes.c_long]:
        registers = _Registers()
        self._transfer(_GET_REGISTERS, _GENERAL_REGISTERS, registers)
        return registers

    def _set(self, changes: dict[int, int], number: int | None = None) -> None:
        """Sets the registers to their original values, except for the changes."""
        registers = _Registers.from_buffer_copy(self._original)
        for index, value in changes.items():
            registers[index] = value
        if number is not None and _IS_ARM:
            self._transfer(_SET_REGISTERS, _ARM_SYSTEM_CALL, ctypes.c_int(number))
        elif number is not None:
            registers[_LAYOUT.number] = number
        self._transfer(_SET_REGISTERS, _GENERAL_REGISTERS, registers)

    def _transfer(
        self, operation: int, kind: int, value: ctypes.Array[ctypes.c_long] | ctypes.c_int
    ) -> None:
        vector = (ctypes.c_size_t * 2)(ctypes.addressof(value), ctypes.sizeof(value))
        request(operation, self.thread, kind, ctypes.addressof(vector))
