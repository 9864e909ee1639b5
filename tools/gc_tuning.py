"""Reduces the time that the processes of the tests spend in garbage collection.

tools/setup_python.sh makes Python import this module at startup if TEST_DEFER_FULL_GC is set. Full
collections become rarer, and no collection runs during ``import torch``.
"""

import gc
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            super().exec_module(module)
        finally:
            # Moves all objects to the oldest generation. If they stayed frozen, the script's
            # variables would not be finalized at exit, and the tests would miss crashes there.
            gc.freeze()
            gc.unfreeze()
            if was_enabled:
                gc.enable()


class _Finder:
    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name) if name == "torch" else None
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Loader(name, spec.loader.path)
        return spec


gc.set_threshold(*gc.get_threshold()[:2], 200)
sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder)
