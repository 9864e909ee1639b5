"""Keeps the files of Lightning's checkpoint callbacks and CSV loggers consistent with a commit."""

from __future__ import annotations

import contextlib
import functools
import os
import warnings
from collections.abc import Callable
from typing import Any

Stamps = dict[str, tuple[Any, Any]]  # the size and the time of each file, by path


class TrainerFiles:
    """Owns the ``file_exists`` hooks of one ``fit``. Only rank 0 accesses the files.

    A failed attempt may have written checkpoints after its last commit. The restart writes them
    again, so it must not take their names for those of another run. It deletes no checkpoint.
    """

    def __init__(self, trainer: Any, lightning: Any) -> None:
        self._trainer = trainer
        kind = lightning.callbacks.ModelCheckpoint
        self.savers = [item for item in trainer.callbacks if isinstance(item, kind)]
        loggers = trainer.loggers if trainer.is_global_zero else []
        self._logs = [item for item in loggers if isinstance(item, lightning.loggers.CSVLogger)]
        self.other_loggers = [item for item in loggers if item not in self._logs]
        self._leftovers: set[str] = set()  # written after the commit, and not again since then
        self._changed: dict[str, Any] = {}  # the stamps of files that differ from the commit's

    def dump(self) -> dict[str, Any]:
        """Returns the directories and stamps of the checkpoints, and the contents of the logs."""
        stamps = self._stamps()
        return {
            "directories": [saver.dirpath for saver in self.savers],
            "stamps": {path: item for path, item in stamps.items() if path not in self._leftovers},
            "logs": list(map(_dump_log, self._logs)),
        }

    def reopen(self, saved: dict[str, Any]) -> None:
        """Returns to the directories of the commit, instead of a logger's next version."""
        for saver, directory in zip(self.savers, saved["directories"], strict=False):
            saver.dirpath = directory
            saver.file_exists = functools.partial(self._file_exists, saver, saver.file_exists)
        stamps = self._stamps()
        self._leftovers = stamps.keys() - saved["stamps"].keys()
        changed = [path for path, item in saved["stamps"].items() if stamps.get(path) != item]
        self._changed = {path: stamps.get(path) for path in changed}
        for logger, log in zip(self._logs, saved["logs"], strict=False):
            if logger.root_dir == log["root"] and logger.version != log["version"]:
                with contextlib.suppress(OSError):
                    os.rmdir(logger.log_dir)
                logger._version = log["version"]
                logger._experiment = None
                with warnings.catch_warnings():
                    warnings.filterwarnings("ignore", "Experiment logs directory")
                    _ = logger.experiment
        self.restore_logs(saved)  # opening a log has deleted its rows

    def restore_logs(self, saved: dict[str, Any]) -> None:
        """Gives each CSV log the rows that it had at the commit."""
        for logger, log in zip(self._logs, saved["logs"], strict=False):
            writer = logger.experiment
            writer.metrics = list(log["pending"])
            writer.metrics_keys = list(log["keys"])
            if log["content"] is not None:
                writer._fs.pipe_file(writer.metrics_file_path, log["content"])
            elif writer._fs.isfile(writer.metrics_file_path):
                writer._fs.rm_file(writer.metrics_file_path)

    def outdated(self) -> list[str]:
        """Returns the best checkpoints that the failure has changed or lost for good."""
        stamps = self._stamps()
        return [
            path
            for saver in self.savers
            for path in map(
                saver._fs._strip_protocol, {saver.best_model_path, *saver.best_k_models}
            )
            if path in self._changed and stamps.get(path) == self._changed[path]
        ]

    def close(self) -> None:
        """Removes the hooks."""
        for saver in self.savers:
            vars(saver).pop("file_exists", None)

    def _file_exists(
        self, saver: Any, original: Callable[..., bool], path: str, *args: Any
    ) -> bool:
        """Runs on all ranks, before the callback writes the first name that is not in use."""
        exists = original(path, *args)
        name = saver._fs._strip_protocol(path)
        is_leftover = self._trainer.strategy.broadcast(name in self._leftovers)
        self._leftovers.discard(name)
        return exists and not is_leftover

    def _stamps(self) -> Stamps:
        stamps: Stamps = {}
        for saver in self.savers if self._trainer.is_global_zero else []:
            depth = 1 + 2 * str(saver.filename).count("/")  # a metric's name may appear twice
            for path, info in saver._fs.find(saver.dirpath, depth, detail=True).items():
                stamps[path] = info.get("size"), info.get("mtime")
        return stamps


def _dump_log(logger: Any) -> dict[str, Any]:
    writer = logger.experiment
    exists = writer._fs.isfile(writer.metrics_file_path)
    return {
        "root": logger.root_dir,
        "version": logger.version,
        "content": writer._fs.cat_file(writer.metrics_file_path) if exists else None,
        "keys": writer.metrics_keys,
        "pending": writer.metrics,
    }
