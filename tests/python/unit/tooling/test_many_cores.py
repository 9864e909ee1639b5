"""benchmarks/cluster/many_cores.c: work that cannot run in parallel takes its full time."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

FOLDER = Path(__file__).resolve().parents[4] / "benchmarks" / "cluster"
# Two threads compute under a mutex, which they share if the program has an argument.
PROGRAM = r"""
#include "many_cores.c"

#include <stdio.h>

static void* Compute(void* mutex) {
  pthread_mutex_lock(mutex);
  for (volatile int count = 0; count < 20000000; ++count) continue;
  pthread_mutex_unlock(mutex);
  return NULL;
}

int main(int argc, char** argv) {
  pthread_mutex_t mutexes[] = {PTHREAD_MUTEX_INITIALIZER, PTHREAD_MUTEX_INITIALIZER};
  const int mutex_count = argc > 1 ? 1 : 2;
  pthread_t threads[2];
  const long start_ns = Read(CLOCK_MONOTONIC);
  SlowDown(20);
  for (int i = 0; i < 2; ++i) pthread_create(&threads[i], NULL, Compute, &mutexes[i % mutex_count]);
  for (int i = 0; i < 2; ++i) pthread_join(threads[i], NULL);
  const long elapsed_ns = Read(CLOCK_MONOTONIC) - start_ns;
  const ThreadTime* times;
  long charged_ns = 0;
  for (int i = RestoreSpeed(&times) - 1; i >= 0; --i) charged_ns += times[i].charged_ns;
  printf("%ld %ld %ld", sysconf(_SC_NPROCESSORS_ONLN), charged_ns, elapsed_ns);
}
"""


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    path = tmp_path_factory.mktemp("many_cores") / "program"
    command = ["cc", "-pthread", "-o", path, "-I", FOLDER, "-xc", "-"]
    subprocess.run(command, input=PROGRAM, text=True, check=True)
    return path


@pytest.mark.parametrize(("cores", "arguments"), [(1, []), (8, ["shared"])], ids=["core", "mutex"])
def test_threads_sleep_one_after_the_other_if_they_share_a_core_or_a_mutex(
    program, cores, arguments
):
    environment = os.environ | {"EMULATED_CORES": str(cores)}
    output = subprocess.check_output([program, *arguments], env=environment, timeout=60)
    seen_cores, charged_ns, elapsed_ns = map(int, output.split())
    assert seen_cores == cores
    assert elapsed_ns >= 19 * charged_ns > 0  # a lower bound, which a loaded machine also meets
