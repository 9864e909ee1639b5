"""MkDocs hook that shows the README as the home page. It must run before site_sources.py."""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import Files

_README = Path(__file__).parents[1] / "README.md"
_RELATIVE_LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")


def on_files(files: Files, **_: Any) -> Files:
    """Replaces the text of index.md with the README, whose links become relative to docs/."""
    files.get_file_from_path("index.md").content_string = _RELATIVE_LINK.sub(
        lambda link: posixpath.relpath(link[0], "docs"), _README.read_text(encoding="utf-8")
    )
    return files
