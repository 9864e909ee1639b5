"""A fake ssh that runs the command locally or fails, depending on the host name."""

from __future__ import annotations

import json
import sys
from pathlib import Path

_PROGRAM = str(Path(__file__).with_name("fake_ssh_program.py"))


class FakeSsh:
    """Installs the fake ssh in ``folder`` and logs its invocations."""

    def __init__(self, folder: Path, version: str) -> None:
        self.folder = folder
        self._log = folder / "log"
        program = folder / "ssh"
        program.write_text(
            f"#!{sys.executable}\n"
            "import runpy, sys\n"
            f"sys.argv[1:1] = {[str(self._log), version]!r}\n"
            f"runpy.run_path({_PROGRAM!r})\n"
        )
        program.chmod(0o755)

    def calls(self) -> list[list[str]]:
        """Returns the argv of every invocation so far."""
        if not self._log.exists():
            return []
        return [json.loads(line) for line in self._log.read_text().splitlines()]
