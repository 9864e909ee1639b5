"""Programs that use files, for the tests of the tracer of ``hora verify``. They need no PyTorch.

Usage: verify_file_operations.py FUNCTION [FOLDER RANK]   (for the tracer, if there is one)
"""

from __future__ import annotations

import ctypes
import errno
import json
import mmap
import multiprocessing
import os
import platform
import random
import shutil
import signal
import socket
import sqlite3
import stat
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import shared_memory
from pathlib import Path

from hora.cli.verify.files import tracer


def populate(folder):
    """Creates the files that exist before a program starts."""
    for name in ("a/a/a", "a/b", "b/a", "b/c", "c", "empty/", "out/model", "out/deep/er/shard"):
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.mkdir() if name.endswith("/") else path.write_text(f"old {name}")
    (folder / "b/b").symlink_to("../a")
    (folder / "latest").symlink_to(folder / "out/model")
    os.link(folder / "c", folder / "hard")
    os.mkfifo(folder / "pipe")
    with sqlite3.connect(folder / "runs.db") as database:
        database.execute("create table runs as select 1 as id")
    database.close()


def describe(folder):
    """Returns the type, the permissions and the content of all that a folder holds."""
    result = {}
    for entry in os.scandir(folder):
        content = None
        if entry.is_symlink():
            content = os.readlink(entry).replace(os.getcwd(), "")
        elif entry.is_dir():
            content = describe(entry.path)
        elif entry.is_file() and not entry.name.endswith(".db"):
            content = Path(entry).read_text()
        result[entry.name] = stat.filemode(os.lstat(entry).st_mode), content
    return dict(sorted(result.items()))


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]


def write(path, mode, text="new"):
    with open(path, mode) as file:
        file.write(text)


def shell(command):
    return subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout


def random_operations():
    operations = [
        *[lambda x, y, mode=mode: write(x, mode, y) for mode in ("w", "a", "x", "r+")],
        *[os.rename] * 4,
        lambda x, y: os.symlink(Path(y).name + "/" * y.endswith("/"), x),
        lambda x, y: os.link(x, y, follow_symlinks=False),
        *[lambda x, _: os.mkdir(x)] * 3,
        lambda x, _: os.unlink(x),
        lambda x, _: os.rmdir(x),
        lambda x, _: os.truncate(x, 2),
        lambda x, _: os.chmod(x, 0o750),
        lambda x, _: sorted(os.listdir(x)),
        lambda x, _: Path(x).read_text(),
        lambda x, _: stat.filemode(os.stat(f"{x}/../a").st_mode),
        lambda x, _: stat.filemode(os.lstat(x).st_mode),
        lambda x, _: os.utime(x, (1, 2), follow_symlinks=False),
    ]
    results = []
    for seed, folder in enumerate(sorted(os.listdir())):
        generator = random.Random(seed)
        os.chdir(folder)
        os.unlink("hard")  # a copy has no other links
        for _ in range(40):
            paths = ["/".join(generator.choices("abcd", k=generator.randint(1, n))) for n in (3, 2)]
            paths = [each + generator.choice([""] * 8 + ["/", "/."]) for each in paths]
            generator.shuffle(paths)
            index = generator.randrange(len(operations))
            results.append((seed, index, paths, outcome(operations[index], *paths)))
        results.append(describe("."))
        os.chdir("..")
    return results


def libraries():
    with sqlite3.connect("runs.db") as database:
        database.execute("pragma journal_mode=wal")
        database.execute("insert into runs values (2)")
    with open("a/b", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[:3] = b"map"
    write("latest", "a")
    write(os.path.abspath("b/b/a/a"), "w")
    with open("b/a") as file:
        write(f"/dev/fd/{file.fileno()}", "a")
    os.utime("b/c", (1, 2))
    shutil.copytree("out", "copy")
    shutil.rmtree("out/deep")
    with tempfile.TemporaryFile(dir="empty") as file:
        file.write(b"unnamed")
    rows = sqlite3.connect("runs.db").execute("select id from runs").fetchall()
    database.close()
    return rows, os.stat("b/c").st_mtime, [describe(each) for each in ("a", "b", "out", "copy")]


def raw_system_calls():
    rename = {"x86_64": 316, "aarch64": 276}[platform.machine()]
    write("temporary", "w")
    here = ctypes.c_long(-100)
    return ctypes.CDLL(None).syscall(rename, here, b"temporary", here, b"c", 0), describe(".")


def child_processes():
    return shell(
        "set -e; echo more >> a/b; sed -i s/old/new/ b/a; chmod -R go-r b; touch b/c; mv out moved;"
        "cp -a moved copy; rm -r moved/deep; mkdir -p x/y; cd x/y; env -i /bin/rm ../../c;"
        'printf "#!/bin/sh\\necho run" > tool; chmod +x tool; ./tool; cd ../../moved;'
        'basename "$(/bin/pwd -P)"; cd ..; tar cf - a | tar xf - -C empty; find . | sort'
    ), describe(".")


def linked_folder():
    return shell(
        "set -e; touch -h b/b/; chown -R $(id -u) b/b/; chmod -R go-r b/b/.; cp -r b/b/. empty;"
        "cp -r b/b/ copy; find b/b/ | sort"
    ), describe(".")


def populate_deep_trees(folder):
    for name in ("removed", "changed", "searched", "repository"):
        for branch in "ab":
            path = folder / name
            for _ in range(12):
                (path := path / branch).mkdir(parents=True)
                (path / "file").write_text(name)
    git = "git -c user.name=test -c user.email=test@example.com"
    shell(f"cd '{folder}/repository'; git init -q; git add .; {git} commit -q -m files")


def deep_trees():
    return shell(
        "set -e; rm -rf removed; chmod -R go-r changed; find searched -name file -delete;"
        "git clone -q repository clone; git -C clone status --short; rm -rf repository clone/.git"
    ), describe(".")


def tree_beyond_the_recursion_limit():
    shell("mkdir -p " + "d/" * 1100)
    write("d/" * 1100 + "file", "w")
    return Path("d/" * 1100 + "file").read_text()


def sparse_file():
    with open("sparse", "r+b") as file:
        file.write(b"new")
        parts = [os.pread(file.fileno(), 6, each).decode() for each in (1 << 30, (1 << 39) - 3)]
    return parts, os.stat("sparse").st_size


def working_folder():
    start = os.getcwd()
    os.makedirs("new/folder")
    os.chdir("new/folder")
    write("../../c", "w")
    inside = os.getcwd().removeprefix(start), Path("../../a/b").read_text()
    os.chdir(start)
    return inside, describe("new"), Path("c").read_text()


def threads_and_signals():
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)

    def save(index):
        write(f"out/{index}.tmp", "w", str(index))
        os.replace(f"out/{index}.tmp", f"out/{index % 20}-{index}")

    with ThreadPoolExecutor(4) as pool:
        results = pool.map(save, range(100))
        for index in range(100, 200):
            save(index)
        list(results)
    signal.setitimer(signal.ITIMER_REAL, 0)
    with subprocess.Popen(["sleep", "1000"]) as child:
        child.send_signal(signal.SIGSTOP)
        stopped = os.waitpid(child.pid, os.WUNTRACED)[1]
        child.terminate()
        child.send_signal(signal.SIGCONT)
    return stopped, child.returncode, describe("out")


def exec_in_a_thread():
    command = "sh", "-c", "rm c; test ! -e c && echo true"
    threading.Thread(target=os.execvp, args=("sh", command)).start()
    signal.pause()


def sockets_and_shared_memory():
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
        server.bind(f"out/{'s' * 60}")
        server.listen()
        client.connect(f"out/{'s' * 60}")
    with multiprocessing.get_context("fork").Manager() as manager:
        values = list(manager.list([1, 2]))
    with multiprocessing.get_context("fork").Pool(1) as pool:
        pool.apply(write, ("c", "w"))
    memory = shared_memory.SharedMemory(create=True, size=1)
    memory.buf[0] = 7
    file_system = shell(f"stat -f -c %T /dev/shm/{memory.name}; od /dev/shm/{memory.name}")
    memory.close()
    memory.unlink()
    write("/dev/null", "w")
    return values, file_system, Path("c").read_text(), Path("/proc/self/comm").read_text()


def permissions():
    os.chmod("b/a", 0o444)
    os.symlink(os.path.abspath("c"), "empty/link")
    os.chmod("empty", 0o555)
    return [outcome(write, each, "w") for each in ("c", "a/new", "b/a", "b/c")]


def download():
    """Changes the folders data/raw and a, and other files."""
    assert not os.path.exists("data")
    os.makedirs("data/raw")
    write("data/raw/images.part", "w", "images")
    os.rename("data/raw/images.part", "data/raw/images")
    os.symlink("images", "data/raw/link")
    for name in ("cache", "data/index", "out/model", "a/b", "out/deep/new"):
        write(name, "w")
    os.rename("out/deep", "data/raw/extracted")
    shutil.rmtree("a/a")
    return outcome(os.rename, "b", "data/raw/extracted"), describe(".")


def replace_a_folder():
    write("new", "w")
    before = sorted(os.listdir())
    shutil.rmtree("a")
    between = sorted(os.listdir())
    os.rename("out", "a")
    return before, between, describe(".")


def move_a_file_out_of_a():
    os.rename("a/b", "moved")


def create_large_files():
    os.makedirs("data/raw")
    for name in ("data/raw/1", "data/2", "out/archive", "large", "c"):
        write(name, "w")
        os.truncate(name, 6_000_000 if name.startswith("data") else 20_000_000)
    write("a/small", "w")


def write_on_every_rank():
    write("log", "a")
    write("a/b", "w")
    write(own := f"own{os.getpid()}", "w")
    shell(f"cp {own} temporary{own}; mv temporary{own} best")
    write("lock", "w", "")
    write("b/a", "r+", "")
    write("/dev/null", "w")
    write("removed", "w")
    os.unlink("removed")


def change_through_a_read_only_descriptor():
    with open("out/model") as file:
        os.fchmod(file.fileno(), 0)


def change_a_special_file():
    os.chmod("pipe", 0)


def append_to_a_file():
    write("out/model", "a")


def leave_a_child():
    return subprocess.Popen(["sleep", "1000"], stdout=subprocess.DEVNULL).pid


def print_a_file():
    return Path("out/model").read_text()


if __name__ == "__main__":
    if sys.argv[2:]:
        tracer.attach(Path(sys.argv[2]), int(sys.argv[3]))
    print(json.dumps(globals()[sys.argv[1]]()))
