"""hora's version and installation directory. Any module may import this one."""

from os.path import dirname  # Importing pathlib would take longer than all of hora.
from typing import Final

__version__ = "0.12.0"

# The directory on sys.path that contains the hora package.
IMPORTED_FROM: Final = dirname(dirname(__file__))
