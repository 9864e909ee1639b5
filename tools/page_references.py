"""Checks the links of the Markdown pages."""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from source_tree import Problem

PAGES = ("*.md", "docs/**/*.md", "benchmarks/results/*.md")
LINK = re.compile(r"!?\[[^\]]*\]\(([^)\s]+)\)")
CODE = re.compile(r"^(```|~~~).*?^\1|`[^`\n]+`", re.MULTILINE | re.DOTALL)
HEADING = re.compile(r"^#+ +(.*?)\s*$", re.MULTILINE)


def check_links(root: Path) -> Iterator[Problem]:
    """Reports broken relative links, and pages in docs/ that no other page links to."""
    linked = {(root / "docs/index.md").resolve()}
    pages = sorted(path for pattern in PAGES for path in root.glob(pattern))
    for page in pages:
        for line, link in _relative_links(page):
            target, _, anchor = link.partition("#")
            where = (page.parent / target).resolve() if target else page
            if target:
                linked.add(where)
            if not where.exists():
                yield Problem(page.relative_to(root), line, f"{target}: there is no such file")
            elif anchor and anchor not in _anchors(where):
                yield Problem(page.relative_to(root), line, f"{link}: there is no such heading")
    for page in pages:
        if "docs" in page.relative_to(root).parts and page.resolve() not in linked:
            yield Problem(page.relative_to(root), 1, "no other page links here")


def _relative_links(page: Path) -> Iterator[tuple[int, str]]:
    """Yields the line number and target of each relative link outside code."""
    text = CODE.sub(_blank, page.read_text(encoding="utf-8"))
    for match in LINK.finditer(text):
        if not re.match(r"[a-z]+:", match[1]):
            yield text.count("\n", 0, match.start()) + 1, match[1]


@cache
def _anchors(page: Path) -> set[str]:
    """Returns the anchors that GitHub generates for the headings of a page."""
    text = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.M | re.DOTALL)
    titles = (re.sub(r"[^\w\- ]", "", title.lower()) for title in HEADING.findall(text))
    return {title.replace(" ", "-") for title in titles}


def _blank(match: re.Match[str]) -> str:
    """Returns only the line breaks of the match, to preserve line numbers."""
    return "\n" * match[0].count("\n")
