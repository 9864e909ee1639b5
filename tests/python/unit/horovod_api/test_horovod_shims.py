"""Horovod's public names outside its torch module."""

from __future__ import annotations

import os
import threading

import pytest
from hora.errors import HoraError
from hora.horovod import shims
from hora.horovod.alias import ABSENT, MODULES, AliasFinder


def test_in_thread_runs_a_daemon_that_is_named():
    seen = []
    thread = shims.in_thread(seen.append, (7,), name="worker")
    thread.join(10)
    assert (seen, thread.daemon, thread.name) == ([7], True, "worker")
    assert not shims.in_thread(seen.append, [8], daemon=False).daemon


def test_in_thread_takes_a_tuple_of_arguments():
    with pytest.raises(ValueError, match=r"must be a tuple, e.g. \(arg,\), not str"):
        shims.in_thread(print, "abc")


def test_in_thread_can_be_silent(monkeypatch):
    raised = []
    monkeypatch.setattr(threading, "excepthook", raised.append)
    shims.in_thread(lambda: 1 / 0, silent=True).join(10)
    assert raised == []
    shims.in_thread(lambda: 1 / 0).join(10)
    assert raised[0].exc_type is ZeroDivisionError


def test_split_list_spreads_the_remainder():
    assert shims.split_list([1, 2, 3, 4, 5], 3) == [[1, 2], [3, 4], [5]]
    assert shims.split_list([], 2) == [[], []]


def test_powers_of_two():
    assert [n for n in range(10) if shims.num_rank_is_power_2(n)] == [1, 2, 4, 8]


def test_extension_checks_accept_horovod_arguments():
    shims.check_extension("horovod.torch", "HOROVOD_WITH_PYTORCH", __file__, "mpi_lib_v2")
    shims.check_installed_version("pytorch", "2.13.0")
    assert shims.extension_available("torch")
    assert not shims.extension_available("tensorflow")
    assert shims.nccl_built(verbose=True) == shims.nccl_built()
    assert shims.HorovodInternalError is HoraError


def test_env_restores_the_variables(monkeypatch):
    monkeypatch.setenv("HORA_TEST_OLD", "1")
    with shims.env(HORA_TEST_OLD="2", HORA_TEST_NEW="3", HORA_TEST_NONE=None):
        found = {name: os.environ.get(f"HORA_TEST_{name}") for name in ("OLD", "NEW", "NONE")}
    assert found == {"OLD": "2", "NEW": "3", "NONE": None}
    assert (os.environ["HORA_TEST_OLD"], os.environ.get("HORA_TEST_NEW")) == ("1", None)


def test_finder_ignores_other_packages():
    assert AliasFinder().find_spec("horovodlike") is None
    assert AliasFinder().find_spec("json") is None


def test_modules_with_children_are_packages():
    for name in MODULES:
        spec = AliasFinder().find_spec(name)
        has_children = any(other.startswith(f"{name}.") for other in MODULES)
        assert (spec.submodule_search_locations is not None) == has_children, name


@pytest.mark.parametrize("part", ABSENT)
def test_unsupported_framework_suggests_torch(part):
    with pytest.raises(ModuleNotFoundError, match=r"use horovod\.torch"):
        AliasFinder().find_spec(f"horovod.{part}")


@pytest.mark.parametrize("part", ["keras", "torch", "lightning", "common"])
def test_spark_estimators_suggest_run(part):
    with pytest.raises(ModuleNotFoundError, match=r"Spark estimators.*horovod\.spark\.run"):
        AliasFinder().find_spec(f"horovod.spark.{part}")


def test_a_near_miss_is_suggested():
    with pytest.raises(ModuleNotFoundError, match=r"did you mean horovod\.torch\.mpi_ops\?"):
        AliasFinder().find_spec("horovod.torch.mpi_op")
