"""MkDocs hooks that add a page for each linked file or directory outside docs/."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

_ROOT = Path(__file__).parents[1]
_LINK = re.compile(r"(?<=\]\()((?:\.\./)+[\w./-]+)(#[\w-]+)?")
_LANGUAGES = {".cc": "cpp", ".h": "cpp", ".py": "python", ".cmake": "cmake", ".md": "markdown"}


def _source(page: str, link: str) -> str:
    """Returns the repository path of the link's target, or "" if the target is in docs/."""
    path = posixpath.normpath(posixpath.join("docs", posixpath.dirname(page), link))
    return "" if path.startswith("docs/") else path


def _sources(files: Files) -> Iterator[str]:
    for file in files.documentation_pages():
        for link, _ in _LINK.findall(file.content_string):
            if source := _source(file.src_uri, link):
                yield source


def _page(source: str) -> str:
    """Returns the path of a source's page. MkDocs would omit a name that starts with a dot."""
    return f"sources/{source}.md".replace("/.", "/dot-")


def _render(source: str) -> str:
    path = _ROOT / source
    if path.is_dir():
        return "".join(f"- {each.name}\n" for each in sorted(path.iterdir()))
    return f"`````{_LANGUAGES.get(path.suffix, 'text')}\n{path.read_text()}`````\n"


def on_files(files: Files, config: Any) -> Files:
    """Adds the source pages. A link to a missing file fails the build."""
    for source in sorted(set(_sources(files))):
        head = f"---\nsearch: {{exclude: true}}\nhide: [toc]\n---\n# {source}\n\n"
        content = head + _render(source)
        files.append(File.generated(config, _page(source), content=content))
    return files


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Redirects links that leave docs/ to the source pages."""
    here = page.file.src_uri

    def redirect(match: re.Match[str]) -> str:
        source = _source(here, match[1])
        if not source or here.startswith("sources/"):
            return match[0]
        return posixpath.relpath(_page(source), posixpath.dirname(here))

    return _LINK.sub(redirect, markdown)
