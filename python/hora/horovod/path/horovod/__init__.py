"""Provides hora under the name ``horovod``. ``hora.horovod.alias`` maps the submodules."""

from types import ModuleType

from hora.horovod import alias
from hora.horovod.shims import run

__all__ = ["__version__", "run"]
__version__ = alias.HOROVOD_VERSION

alias.install()


def __getattr__(name: str) -> ModuleType:
    return alias.submodule(__name__, name)
