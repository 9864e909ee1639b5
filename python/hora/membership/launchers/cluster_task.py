"""Ranks that run as Ray or Spark tasks. The driver passes them the rendezvous endpoint."""

from __future__ import annotations

from hora.membership.topology import HostLayout

VARIABLE = "HORA_RENDEZVOUS_ENDPOINT"
FORMER_VARIABLE = "HORA_MEETING"
VARIABLES = (VARIABLE, FORMER_VARIABLE)


def encode_endpoint(store: str, layout: HostLayout) -> str:
    """Returns the value of ``VARIABLE``: the store's address, then the size of each host."""
    return " ".join([store, *map(str, layout.sizes)])
