"""hora's warnings point at the line of the script that has led to them."""

from __future__ import annotations

import inspect
import threading
import warnings

import hora
import pytest
from hora._internal.script_warnings import warn

pytestmark = pytest.mark.torch_independent

LIBRARY = "/venv/lib/python3.11/site-packages/trainer.py"


def function_in(file, callee):
    """Returns a function of the module ``file`` that calls ``callee``."""
    names = {"__name__": "example", "__file__": file, "callee": callee}
    return eval(compile("lambda *arguments: callee(*arguments)", file, "eval"), names)


def called_through_a_library():
    return function_in(LIBRARY, function_in(hora.__file__, warn))


def test_warning_skips_the_frames_of_hora_and_of_libraries():
    with pytest.warns(RuntimeWarning, match="slow") as caught:
        called_through_a_library()("slow", RuntimeWarning)
    assert caught[0].lineno == inspect.currentframe().f_lineno - 1
    assert caught[0].filename == __file__


def test_warning_of_a_background_thread_points_at_the_main_thread():
    thread = threading.Thread(target=called_through_a_library(), args=["slow"])
    with pytest.warns(UserWarning, match="slow") as caught:  # noqa: PT031 - the thread warns
        thread.start()
        thread.join()
    assert caught[0].filename == __file__


def test_deprecation_points_at_the_library_that_has_to_change():
    with pytest.warns(DeprecationWarning, match="old") as caught:
        called_through_a_library()("old", DeprecationWarning)
    assert caught[0].filename == LIBRARY


def test_default_filter_shows_the_warning_of_a_line_once():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("default")
        for _ in range(3):
            called_through_a_library()("slow")
    assert len(caught) == 1
