"""In a function that Ray or Spark calls: whoever calls it has said where all ranks meet."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from hora.errors import UsageError
from hora.membership.launcher_protocol import RendezvousEndpoint
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import read_secret
from hora.membership.store import configured_interfaces
from hora.membership.topology import (
    Bootstrap,
    HostLayout,
    alone,
    protect_key,
    require_all,
    whole_number,
)

VARIABLE = "HORA_MEETING"
_LAUNCHER = "caller"


def encode_endpoint(store: str, placement: HostLayout) -> str:
    """The variable's value: the store's address, and how many ranks each host has."""
    return " ".join([store, *map(str, placement.sizes)])


def from_caller(environ: Mapping[str, str]) -> Bootstrap:
    """Never waits. Raises UsageError for variables that somebody else has changed."""
    require_all(environ, (VARIABLE, "RANK", SECRET_FILE), "hora.ray and hora.spark each")
    store, *sizes = environ[VARIABLE].split() or [""]
    if not sizes or not all(size.isdecimal() and int(size) for size in sizes):
        raise UsageError(f"{VARIABLE}={environ[VARIABLE]!r} is no address with numbers of ranks")
    placement = HostLayout(tuple(map(int, sizes)))
    place = placement.place(whole_number("RANK", environ["RANK"], 0, placement.size - 1))
    if placement.size == 1:
        return alone(_LAUNCHER)
    secret = read_secret(Path(environ[SECRET_FILE]))
    interfaces = configured_interfaces(environ)
    found = RendezvousEndpoint(secret.job_id, "", store=store, interfaces=interfaces).bootstrap_for(place)
    return replace(found, key=protect_key(bytes.fromhex(secret.key)), launcher=_LAUNCHER)
