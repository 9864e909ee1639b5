"""Shows the progress of a build whose output arrives on standard input.

Updates a single line on a terminal, and prints a line every 10% otherwise. Also shows the source of
each library that CMake did not find installed.
"""

import os
import re
import sys

LIBRARY_ORIGIN = re.compile(r"-- hora: (\w+: (?:from the|unpacked from|fetched at) .*)")


def main() -> None:
    """Reads standard input to its end."""
    tenth = 0
    has_begun = False
    terminal = sys.stdout.isatty()
    for line in sys.stdin:
        if origin := LIBRARY_ORIGIN.search(line):
            print(f"install: {origin[1]}", flush=True)
        found = re.search(r"\[(\d+)/(\d+)\]", line)
        if found is None:
            continue
        done, files = map(int, found.groups())
        if not has_begun and files > 20:
            print(f"install: compiling hora, a few minutes on {os.cpu_count()} cores", flush=True)
        has_begun = True
        if terminal:
            print(f"\r\033[Kinstall: {done} of {files} files", end="", flush=True)
        elif 10 * done // files > tenth:
            tenth = 10 * done // files
            print(f"install: {done} of {files} files", flush=True)
    if terminal and has_begun:
        print()


if __name__ == "__main__":
    main()
