"""One host with its number of slots, as Horovod, Open MPI and MPICH write it."""

from __future__ import annotations

import re

from hora.errors import UsageError

# Nothing that a shell, ssh or a path would take for more than a name.
_NAME = re.compile(
    r"(?:[A-Za-z0-9_][A-Za-z0-9_.-]*@)?"
    r"(?:[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}|\[[0-9A-Fa-f:.]+(?:%[A-Za-z0-9_.-]+)?\])"
)
# Of Open MPI and MPICH; neither changes how many ranks a host has room for.
_WITHOUT_EFFECT = {"max_slots", "binding"}
_NAME_AND_NUMBER = re.compile(r"([^\s,;:]+)[\s,;]+(\d+)")
_TITLE = re.compile(
    r"(?:(?i:hosts|host ?names?|nodes|machines|servers)|Host|Node|Machine|Server|Name)"
    r"(?:[\s,;]+[A-Za-z]+)*:?"
)
# What is no name, and what to write.
_OTHER_FORMS = (
    (
        re.compile(r"\w[\[{]"),
        "write each host by its own name (scontrol show hostnames lists Slurm's)",
    ),
    (re.compile("://"), "a host is a name or an address, without a protocol"),
    (
        re.compile(r"[,;]|:\S*\s+\w"),
        "write each host on a line of its own, or hosts with their slots as n1:2,n2:2",
    ),
    (re.compile(r"^[^\[]*:[^\[]*:"), "an IPv6 address needs brackets, as in [2001:db8::1]:4"),
)
_MOST_SLOTS = 1 << 20


def parse_host(where: str, text: str, slots: int = 1) -> tuple[str, int]:
    """Reads ``HOST``, ``HOST:N`` or ``HOST slots=N``; ``where`` begins the UsageError.

    ``slots`` is for a host without a number.
    """
    words = re.sub(r"\s*([=:])\s*", r"\1", text).split()
    settings: dict[str, str] = {}
    while len(words) > 1 and "=" in words[-1]:
        key, _, value = words.pop().partition("=")
        settings[key.lower().replace("-", "_")] = value
    name, number = " ".join(words), settings.pop("slots", None)
    if hint := _cause(name, settings):
        raise UsageError(f"{where}: {text!r}: {hint}")
    if ":" in name and not name.endswith("]"):
        name, _, after = name.rpartition(":")
        number = after if number is None else ""  # twice
    number = str(slots) if number is None else number
    is_number = number.isascii() and number.isdigit() and len(number) < 9
    if not name or not is_number or not 1 <= int(number) <= _MOST_SLOTS:
        raise UsageError(f"{where}: {text!r} is not a host with its number of slots, as in host:4")
    if not _NAME.fullmatch(name):
        hint = "; a line that is no host begins with #" if " " in name else ""
        raise UsageError(f"{where}: {name!r} is not the name or address of a host{hint}")
    return name, int(number)


def reject_heading(where: str, text: str) -> None:
    """Raises UsageError if the first line of a list is a heading rather than a host."""
    if _TITLE.fullmatch(text):
        raise UsageError(
            f"{where}: {text!r} looks like a title: put # before it, or, for a host, :1 after it"
        )


def _cause(name: str, settings: dict[str, str]) -> str:
    """What makes this form ambiguous or unknown, and how to write it; else ""."""
    if found := _NAME_AND_NUMBER.fullmatch(name):
        host, number = found.groups()
        return f"if {number} is its number of slots, write {host} slots={number}"
    for form, advice in _OTHER_FORMS:
        if form.search(name):
            return advice
    if unknown := sorted(settings.keys() - _WITHOUT_EFFECT):
        return f"{unknown[0]}= is not known here, slots=N is"
    return ""
