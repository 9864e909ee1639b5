"""Selects tests by tier. A test is basic unless a marker names another tier."""

from __future__ import annotations

import pytest

TIERS = ("basic", "extended", "full")


def tier_of(item: pytest.Item) -> str:
    """Returns the tier of the nearest marker: that of the case, the function or the file."""
    if item.get_closest_marker("slow"):
        return "full"
    names = [mark.name for node in item.listchain() for mark in node.own_markers]
    return next((name for name in reversed(names) if name in TIERS), "basic")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", action="append", choices=TIERS, help="run this tier; repeatable")
    parser.addoption("--slow", action="store_true", help="also run the slow tests")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    def is_selected(item: pytest.Item) -> bool:
        if item.get_closest_marker("slow") and not config.getoption("--slow"):
            return False
        return tier_of(item) in (config.getoption("--tier") or TIERS)

    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)
