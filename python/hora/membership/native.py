"""The names of ``hora._core``, which is imported on first use, because horarun rarely needs it."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from hora.errors import UsageError, core_import_message

if TYPE_CHECKING:
    from hora._core import HorarunLauncher as HorarunLauncher
    from hora._core import Launcher as Launcher
    from hora._core import RankRecord as RankRecord
    from hora._core import Rendezvous as Rendezvous
    from hora._core import RendezvousMonitor as RendezvousMonitor
    from hora._core import StoreServer as StoreServer
    from hora._core import choose_address as choose_address
    from hora._core import choose_server_address as choose_server_address
    from hora._core import host_identity as host_identity
    from hora._core import init_failure_message as init_failure_message
    from hora._core import is_in_rack_list as is_in_rack_list
    from hora._core import job_id_of_key as job_id_of_key
    from hora._core import launcher_variables as launcher_variables
    from hora._core import make_offer as make_offer
    from hora._core import measurable_host_counts as measurable_host_counts
    from hora._core import network_interfaces as network_interfaces
    from hora._core import other_addresses as other_addresses
    from hora._core import parse_slurm_counts as parse_slurm_counts
    from hora._core import place_rank as place_rank
    from hora._core import rack_in_list as rack_in_list
    from hora._core import reach as reach
    from hora._core import read_offer as read_offer
    from hora._core import read_secret_file as read_secret_file
    from hora._core import report_init_failure as report_init_failure
else:

    def __getattr__(name: str) -> object:
        """Returns a name of the core. Raises UsageError if the core cannot be loaded."""
        if name.startswith("_"):
            raise AttributeError(name)
        try:
            return getattr(importlib.import_module("hora._core"), name)
        except ImportError as error:
            raise UsageError(core_import_message(error)) from None
