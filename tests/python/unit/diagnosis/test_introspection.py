"""Metrics, timeline and build queries."""

from __future__ import annotations

import builtins
import importlib
from unittest import mock

import pytest
import torch
from hora import _core
from hora.errors import HoraError, UsageError
from hora.horovod import shims
from hora.probes import plugins as plugin_probes


def test_metrics(hvd, monkeypatch):
    hvd.allreduce_(torch.ones(1))
    metrics = hvd.metrics()
    assert (metrics["submitted"], metrics["failed"]) == (1, 0)
    assert metrics["elapsed_seconds"] > max(metrics["wait_seconds"], metrics["transfer_seconds"])
    with pytest.raises(ValueError, match="format='xml'"):
        hvd.metrics("xml")

    def missing(name, package=None):
        raise ImportError(name)

    with monkeypatch.context() as patch:
        patch.setattr(importlib, "import_module", missing)
        with pytest.raises(UsageError, match="pip install prometheus-client"):
            hvd.metrics("prometheus")


def test_metrics_for_prometheus(hvd):
    pytest.importorskip("prometheus_client")
    hvd.allreduce_(torch.ones(1))
    text = hvd.metrics(format="prometheus")
    assert 'hora_submitted_total{rank="0"} 1.0' in text
    assert text.endswith("\n")


def test_timeline(hvd, set_topology, tmp_path, monkeypatch):
    path = tmp_path / "trace.json"
    start = mock.Mock(wraps=_core.start_timeline)
    monkeypatch.setattr(_core, "start_timeline", start)
    with pytest.raises(ValueError, match="no timeline"):
        hvd.stop_timeline()
    hvd.start_timeline(path, mark_cycles=True)
    assert start.call_args.args == (str(path), True)
    hvd.stop_timeline()
    hvd.shutdown()
    monkeypatch.setenv("HORA_TIMELINE", str(path))
    hvd.init()
    assert start.call_args.args == (str(path), False)
    hvd.stop_timeline()
    set_topology(3, 4)
    hvd.start_timeline(str(path))
    assert start.call_args.args == (str(tmp_path / "trace.rank3.json"), False)


def test_log_level(hvd):
    with mock.patch.object(_core, "set_log_level") as set_level:
        hvd.set_log_level("debug")
    set_level.assert_called_once_with("debug")


def test_unsupported_features_report_false(hvd):
    for name in ("ddl", "ccl", "rocm"):
        assert not getattr(hvd, f"{name}_built")()
    assert not (hvd.mpi_enabled() or hvd.gloo_enabled() or hvd.mpi_threads_supported())
    assert hvd.is_homogeneous()
    hvd.shutdown()
    with pytest.raises(HoraError, match=r"hvd\.init"):
        hvd.is_homogeneous()


def test_exceptions_of_horovod(hvd):
    assert issubclass(hvd.HorovodInternalError, RuntimeError)
    assert hvd.HostsUpdatedInterrupt(skip_sync=True).skip_sync
    assert issubclass(hvd.HorovodVersionMismatchError, builtins.ImportError)


@pytest.fixture
def plugins(hvd, tmp_path, monkeypatch):
    """An empty plugin directory, with the probe cache cleared."""
    from hora import introspection

    monkeypatch.setenv("HORA_PLUGIN_DIRECTORY", str(tmp_path))
    introspection._plugin_is_usable.cache_clear()
    yield tmp_path
    introspection._plugin_is_usable.cache_clear()


def test_missing_plugins_are_not_built(hvd, plugins):
    assert not hvd.gloo_built() and not hvd.mpi_built()
    assert not shims.gloo_built(verbose=True) and not shims.mpi_built(verbose=True)


def test_a_plugin_that_cannot_be_opened_is_not_built(hvd, plugins):
    for file in ("hora_gloo.so", "hora_mpi_ompi.so", "hora_mpi_mpich.so"):
        (plugins / file).write_text("not a library")
    assert not hvd.gloo_built() and not hvd.mpi_built()


@pytest.mark.parametrize("file", ["hora_gloo.so", "hora_mpi_ompi.so", "hora_mpi_mpich.so"])
def test_a_plugin_with_its_library_is_built(hvd, plugins, monkeypatch, file):
    probed = []

    def run_probe(argv, environ):
        probed.append(argv[-2:])
        return 0, "Some library 1.2"

    monkeypatch.setattr(plugin_probes, "run_probe", run_probe)
    (plugins / file).touch()
    engine = "gloo" if "gloo" in file else "mpi"
    for _ in range(2):  # The second call is cached.
        assert (hvd.gloo_built(), hvd.mpi_built()) == (engine == "gloo", engine == "mpi")
    assert probed == [[engine, str(plugins)]]
    assert getattr(shims, f"{engine}_built")(verbose=True)


def test_cuda_and_nccl_are_built_where_the_plugin_is(hvd, plugins, monkeypatch):
    from hora import introspection
    from hora.probes import gpus

    found = gpus.GpuInfo("CUDA 13.0", (), "no driver", 22809, "/nccl")
    monkeypatch.setattr(gpus, "probe_gpus", lambda: found)
    for has_cuda in (False, True):
        introspection.nccl_built.cache_clear()
        assert hvd.cuda_built() is has_cuda
        assert hvd.nccl_built() == 22809 * has_cuda
        assert shims.nccl_built() is has_cuda
        assert shims.gpu_available("horovod.torch") is has_cuda
        assert not shims.gpu_available("tensorflow")
        (plugins / "hora_cuda.so").touch()
    introspection.nccl_built.cache_clear()


def test_the_plugins_of_this_build_are_found(hvd):
    assert hvd.gloo_built() == plugin_probes.is_usable("gloo")
    assert hvd.mpi_built() == plugin_probes.is_usable("mpi")
