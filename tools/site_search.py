"""MkDocs hook that verifies the search index for Chinese text.

Chinese has no spaces between words, so the search plugin needs jieba to segment it.
"""

from __future__ import annotations

import json
import logging
import re
from pathlib import Path
from typing import Any

import jieba
from mkdocs.exceptions import PluginError

_LONGEST = 8  # characters in a word; a longer token is an unsegmented sentence

jieba.setLogLevel(logging.WARNING)


def on_post_build(config: Any, **_: Any) -> None:
    """Fails the build if the index has no Chinese text or has unsegmented sentences."""
    index = json.loads(Path(config.site_dir, "search/search_index.json").read_text("utf-8"))
    text = " ".join(section["text"] for section in index["docs"])
    words = re.split(index["config"]["separator"], text)
    longest = max(words, key=_chinese_characters)
    if not 0 < _chinese_characters(longest) <= _LONGEST:
        raise PluginError(f"search index: no Chinese words; longest token: {longest!r}")


def _chinese_characters(word: str) -> int:
    return len(re.findall(r"[\u4e00-\u9fff]", word))
