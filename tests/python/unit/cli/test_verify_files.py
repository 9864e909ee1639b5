"""The tracer of ``hora verify``. The reference is the same program without a tracer."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import verify_file_operations as operations
from hora.cli.verify.files import ptrace, system_calls
from hora.cli.verify.files.overlay import ProtectionError, failure
from hora.cli.verify.files.tracer import Tracer
from support.jobs import launched


@pytest.fixture
def files(tmp_path):
    operations.populate(tmp_path / "files")
    return tmp_path / "files"


def run(files, *programs, is_traced=True, kept=(), inspect=lambda _: None):
    """Runs the programs in turn, as the ranks of one run. Returns the result of the last one."""
    kept = [files / each for each in kept]
    with tempfile.TemporaryDirectory() as folder, Tracer(Path(folder), kept) as tracer:
        tracer.start()
        for rank, program in enumerate(programs):
            command = [sys.executable, operations.__file__, program.__name__]
            command += [folder, str(rank)] * is_traced
            done = subprocess.run(
                ["sh", "-c", '"$@"; exit', "launcher", *command],  # see the comment of Tracer
                cwd=files,
                stdout=subprocess.PIPE,
                timeout=launched.JOB_TIMEOUT_S,
                check=False,
            )
    assert done.returncode == 0
    inspect(tracer)
    assert not list(Path("/dev/shm").glob(f"{Path(folder).name}*"))
    return json.loads(done.stdout)


def snapshot(folder):
    """Any change of a file or of its attributes sets its ctime."""
    paths = [folder, *folder.rglob("*")]
    return operations.describe(folder), {
        x: (x.lstat().st_ino, x.lstat().st_ctime_ns) for x in paths
    }


def assert_same_result_without_changes(files, program):
    before = snapshot(files)
    result = run(files, program)
    assert snapshot(files) == before
    assert result == run(files, program, is_traced=False)
    assert snapshot(files) != before


@pytest.mark.parametrize(
    "program",
    [
        operations.libraries,
        operations.raw_system_calls,
        operations.child_processes,
        operations.linked_folder,
        operations.working_folder,
        operations.threads_and_signals,
        operations.exec_in_a_thread,
        operations.sockets_and_shared_memory,
    ],
    ids=lambda each: each.__name__,
)
def test_program_sees_its_changes_but_no_file_changes(files, program):
    if program is not operations.libraries:  # a copy has no other links
        (files / "hard").unlink()
    assert_same_result_without_changes(files, program)


def test_random_operations_give_the_results_of_the_kernel(tmp_path):
    for seed in range(40):
        operations.populate(tmp_path / f"{seed:03}")
    assert_same_result_without_changes(tmp_path, operations.random_operations)


def test_programs_walk_deep_trees(tmp_path):
    operations.populate_deep_trees(tmp_path)
    before = {each: each.lstat().st_ctime_ns for each in tmp_path.rglob("*")}
    result = run(tmp_path, operations.deep_trees)
    assert {each: each.lstat().st_ctime_ns for each in tmp_path.rglob("*")} == before
    assert result == run(tmp_path, operations.deep_trees, is_traced=False)


def test_depth_of_a_tree_may_exceed_the_recursion_limit(tmp_path):
    assert run(tmp_path, operations.tree_beyond_the_recursion_limit) == "new"
    assert not list(tmp_path.iterdir())


def test_sparse_file_of_a_terabyte_opens_for_writing(tmp_path):
    with open(tmp_path / "sparse", "w+b", buffering=0) as file:
        file.truncate(1 << 40)
        for offset in 0, 1 << 30, 1 << 39:
            os.pwrite(file.fileno(), b"old", offset)
        assert run(tmp_path, operations.sparse_file) == [["old\0\0\0", "\0\0\0old"], 1 << 40]
        assert file.read(3) == b"old"


def test_files_in_shared_memory_do_not_change():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        operations.populate(Path(folder))
        assert_same_result_without_changes(Path(folder), operations.libraries)


def test_another_rank_reads_the_changed_file(files):
    assert run(files, operations.append_to_a_file, operations.print_a_file) == "old out/modelnew"
    assert run(files, operations.print_a_file) == "old out/model"


def test_nothing_remains_without_a_kept_folder(files):
    assert_same_result_without_changes(files, operations.download)


@pytest.mark.parametrize("temporary", [None, "/dev/shm"], ids=["same", "other file system"])
@pytest.mark.parametrize("program", [operations.download, operations.replace_a_folder])
def test_only_the_changes_in_kept_folders_remain(tmp_path, monkeypatch, program, temporary):
    monkeypatch.setattr(tempfile, "tempdir", temporary)
    operations.populate(files := tmp_path / "files")
    (files / "latest").unlink()  # its target is absolute
    before = operations.describe(files)
    subprocess.run(["cp", "-a", files, reference := tmp_path / "reference"], check=True)
    result = run(files, program, kept=["data/raw", "a"])
    assert result == run(reference, program, is_traced=False)
    (reference / "data/index").unlink(missing_ok=True)
    kept = {x: y for x, y in operations.describe(reference).items() if x in ("data", "a")}
    assert operations.describe(files) == before | kept


def test_parent_of_a_kept_folder_that_is_never_created_does_not_remain(files):
    before = operations.describe(files)
    run(files, operations.download, kept=["data/other"])
    assert operations.describe(files) == before


def test_file_cannot_be_moved_out_of_a_kept_folder(files):
    with pytest.raises(ProtectionError, match=r"files/a/b out of .* --keep .*files/moved"):
        run(files, operations.move_a_file_out_of_a, kept=["a"])
    assert (files / "a/b").exists()
    run(files, operations.move_a_file_out_of_a, kept=["a", "moved"])
    assert (files / "moved").read_text() == "old a/b"


def test_tracer_reports_the_files_that_several_ranks_have_written(files):
    tracers, write = [], operations.write_on_every_rank
    run(files, write, operations.append_to_a_file, write, kept=["a"], inspect=tracers.append)
    assert tracers[0].shared_files == {str(files / x): [0, 2] for x in ("log", "a/b", "best")}


def test_tracer_reports_the_large_new_files_that_it_discards(files, monkeypatch):
    monkeypatch.chdir(files)
    tracers = []
    run(files, operations.create_large_files, inspect=tracers.append)
    sizes = {"data": 12_000_000, "out": 20_000_000, "large": 20_000_000}
    assert tracers[0].discarded == {str(files / name): size for name, size in sizes.items()}


@pytest.mark.parametrize(
    ("program", "message"),
    [
        (operations.change_through_a_read_only_descriptor, "files/out/model through .* Pass the"),
        (operations.change_a_special_file, "special file .*files/pipe.* Skip"),
        (operations.append_to_a_file, "files/out/model.* No space left on device. Set TMPDIR"),
    ],
    ids=["descriptor", "special file", "full disk"],
)
def test_run_stops_before_a_change_that_cannot_be_redirected(files, monkeypatch, program, message):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    before = snapshot(files)
    with pytest.raises(ProtectionError, match=message):
        run(files, program)
    assert snapshot(files) == before


def test_program_does_not_start_if_tracing_is_forbidden(files, monkeypatch):
    def forbid(*_):
        raise failure(1)

    monkeypatch.setattr(ptrace, "request", forbid)
    before = snapshot(files)
    with pytest.raises(ProtectionError, match=r"Operation not permitted.*SYS_PTRACE"):
        run(files, operations.append_to_a_file)
    assert snapshot(files) == before


def test_no_process_outlives_the_tracer(files):
    launched.wait_until_gone([run(files, operations.leave_a_child)])


def test_tracing_needs_no_privileges_and_respects_permissions(files):
    """Without capabilities, root can neither mount nor ignore the permissions of a file."""
    (files / "c").chmod(0o444)
    (files / "a").chmod(0o555)
    before = snapshot(files)
    drop = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] * (os.geteuid() == 0)
    if drop and not shutil.which("setpriv"):
        pytest.skip("root needs setpriv to drop its capabilities")
    code = "import sys, test_verify_files as t; print(t.run(sys.argv[1], t.operations.permissions))"
    path = os.pathsep.join(sys.path)
    output = subprocess.check_output(
        [*drop, sys.executable, "-c", code, files], env=os.environ | {"PYTHONPATH": path}, text=True
    )
    assert output == "['EACCES', 'EACCES', 'EACCES', None]\n"
    assert snapshot(files) == before


@pytest.mark.parametrize(
    ("machine", "header"), [("x86_64", "*/asm/unistd_64.h"), ("aarch64", "asm-generic/unistd.h")]
)
def test_numbers_are_those_of_the_kernel(machine, header):
    if not (path := next(Path("/usr/include").glob(header), None)):
        pytest.skip("this system has no such kernel header")
    text = path.read_text().replace("__NR3264_fstatat", "__NR_newfstatat")
    expected = {x: int(y) for x, y in re.findall(r"#define __NR(?:3264)?_(\w+)\s+(\d+)", text)}
    table = {name: call.numbers for name, call in system_calls.CALLS.items()}
    table |= system_calls.UNAVAILABLE | {"mmap": system_calls.MMAP, "seccomp": system_calls.SECCOMP}
    for name, numbers in table.items():
        number = numbers[system_calls.MACHINES.index(machine)]
        is_newer = number is not None and number > max(expected.values()) - 2
        assert number == expected.get(name, number if is_newer else None), name
