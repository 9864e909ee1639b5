"""Tests that tools/check_locks.py rejects an access to a guarded field without its lock."""

import json
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[4]
sys.path.insert(0, str(ROOT / "tools"))

import check_locks  # noqa: E402

pytestmark = pytest.mark.torch_independent

SOURCE = """\
#include "hora/base/mutex.h"
hora::Mutex mutex;
int count HORA_GUARDED_BY(mutex);
void AddLocked() HORA_REQUIRES(mutex) { ++count; }
void Add() { %s }
"""
UNLOCKED_WRITE = "writing variable 'count' requires holding mutex 'mutex'"


def write_build(
    folder: Path, body: str, target: str = "csrc/hora/CMakeFiles/hora_base.dir"
) -> Path:
    """Writes a source file and the compile_commands.json that gcc would use for it."""
    source = folder / "counter.cc"
    source.write_text(SOURCE % body, encoding="utf-8")
    command = f"g++ -I{ROOT}/csrc -Wno-restrict -std=c++20 -o {target}/counter.cc.o -c {source}"
    entry = {"directory": str(folder), "command": command, "file": str(source)}
    (folder / "compile_commands.json").write_text(json.dumps([entry]), encoding="utf-8")
    return folder


@pytest.mark.skipif(check_locks.find_clang() is None, reason="needs clang++ 15 or newer")
@pytest.mark.parametrize(
    ("body", "error"),
    [
        ("const hora::MutexLock lock(mutex); ++count; AddLocked();", None),
        ("++count;", UNLOCKED_WRITE),
        ("hora::MutexLock lock(mutex); lock.unlock(); ++count;", UNLOCKED_WRITE),
        ("if (mutex.try_lock()) mutex.unlock(); else ++count;", UNLOCKED_WRITE),
        ("AddLocked();", "calling function 'AddLocked' requires holding mutex 'mutex'"),
    ],
)
def test_only_an_unlocked_access_fails(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], body: str, error: str | None
) -> None:
    status = check_locks.main(write_build(tmp_path, body))
    errors = capsys.readouterr().err
    if error is None:
        assert (status, errors) == (0, "")
    else:
        assert status == 1
        assert error in errors


def test_the_check_fails_without_clang(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match="install clang-16"):
        check_locks.main(write_build(tmp_path, ""))


@pytest.mark.skipif(check_locks.find_clang() is None, reason="needs clang++ 15 or newer")
def test_the_check_fails_if_it_finds_no_source(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="lists no source of csrc"):
        check_locks.main(write_build(tmp_path, "", target="elsewhere"))
