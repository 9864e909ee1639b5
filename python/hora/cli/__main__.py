"""Runs the ``hora`` command as ``python -m hora.cli``."""

import sys

from hora.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
