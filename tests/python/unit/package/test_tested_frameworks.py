"""The manual and the messages name the releases of other frameworks that the tests install."""

from __future__ import annotations

import re
from pathlib import Path

from hora._internal.framework_support import FRAMEWORKS

_ROOT = Path(__file__).parents[4]
_DISTRIBUTIONS = {"Spark": "pyspark", "TensorFlow": "tensorflow-cpu"}


def read_table():
    text = (_ROOT / "docs/installation.md").read_text()
    rows = re.findall(r"^\| (\S+) \| .* \| ([\d.]+) \| ([\d.]+) \|$", text, re.MULTILINE)
    return {title: (oldest, newest) for title, oldest, newest in rows}


def test_manual_has_the_releases_that_the_imports_check():
    table = read_table()
    for framework in FRAMEWORKS.values():
        assert table[framework.title] == (framework.oldest, framework.newest)


def test_releases_of_the_manual_are_pinned():
    pins = (_ROOT / "tools/pins_ecosystem.txt").read_text().split()
    oldest_pins = (_ROOT / "tools/pins_ecosystem_oldest.txt").read_text().split()
    for title, (oldest, newest) in read_table().items():
        name = _DISTRIBUTIONS.get(title, title.lower())
        assert f"{name}=={newest}" in pins
        assert oldest == newest or f"{name}=={oldest}" in oldest_pins
