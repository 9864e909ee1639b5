"""The names of ``hora._core``, which is imported on first use, so that horarun starts quickly."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from hora.errors import UsageError, core_import_message

if TYPE_CHECKING:
    from hora._core import (
        HorarunLauncher,
        Launcher,
        RankRecord,
        Rendezvous,
        RendezvousMonitor,
        StoreServer,
        available_memory,
        choose_address,
        choose_server_address,
        cpu_quota,
        default_network_threads,
        host_identity,
        init_failure_message,
        is_in_rack_list,
        job_id_of_key,
        launcher_variables,
        make_offer,
        measurable_host_counts,
        memory_limit,
        network_interfaces,
        other_addresses,
        parse_slurm_counts,
        place_rank,
        rack_in_list,
        reach,
        read_offer,
        read_secret_file,
        report_init_failure,
    )

    __all__ = [
        "HorarunLauncher", "Launcher", "RankRecord", "Rendezvous", "RendezvousMonitor",
        "StoreServer", "available_memory", "choose_address", "choose_server_address", "cpu_quota",
        "default_network_threads", "host_identity", "init_failure_message", "is_in_rack_list",
        "job_id_of_key", "launcher_variables", "make_offer", "measurable_host_counts",
        "memory_limit", "network_interfaces", "other_addresses", "parse_slurm_counts", "place_rank",
        "rack_in_list", "reach", "read_offer", "read_secret_file", "report_init_failure",
    ]  # fmt: skip
else:

    def __getattr__(name: str) -> object:
        """Returns a name of the core. Raises UsageError if the core cannot be loaded."""
        if name.startswith("_"):
            raise AttributeError(name)
        try:
            return getattr(importlib.import_module("hora._core"), name)
        except ImportError as error:
            raise UsageError(core_import_message(error)) from None
