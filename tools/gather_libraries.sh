#!/usr/bin/env bash
# Downloads Debian or Ubuntu packages and unpacks them into FOLDER, for CMAKE_PREFIX_PATH=FOLDER/usr.
# Needs no root and changes nothing outside FOLDER. The build calls this script for libraries that
# are missing. Call it yourself to carry them to an offline machine of the same architecture.
#
# Usage: tools/gather_libraries.sh FOLDER [PACKAGE...]   (default: all that the build and tests need)
set -euo pipefail
export LC_ALL=C # the output of apt-cache is parsed

folder=${1:?usage: tools/gather_libraries.sh FOLDER [PACKAGE...]}
shift
packages=("$@")
if [ ${#packages[@]} = 0 ]; then
  packages=(libgtest-dev libfmt-dev libexpected-dev libflatbuffers-dev flatbuffers-compiler libssl-dev)
fi
mkdir -p "$folder"
folder=$(cd "$folder" && pwd)

# apt uses the system's sources, keys and proxy, but keeps its package lists in a private folder.
# The update hooks are cleared because they write to system folders.
state=$(mktemp -d)
trap 'rm -rf "$state"' EXIT
mkdir -p "$state/lists/partial" "$state/cache" "$state/downloads"
printf '#clear APT::Update::%s;\n' Pre-Invoke Post-Invoke Post-Invoke-Success Post-Invoke-Stats \
  >"$state/apt.conf"
options=(-c "$state/apt.conf" -o "Dir::State::Lists=$state/lists" -o "Dir::Cache=$state/cache"
  -o "APT::Sandbox::User=$(id -un 2>/dev/null || echo root)" -o Acquire::Languages=none
  -o Acquire::http::Timeout=20 -o Acquire::Retries=1)
# An unreachable third-party source is harmless; the download fails if a package is unavailable.
apt-get "${options[@]}" -qq update || true

# Add the shared libraries, whose package names contain a version.
mapfile -t -O ${#packages[@]} packages < <(
  apt-cache "${options[@]}" depends "${packages[@]}" |
    sed -nE 's/^ *Depends: (lib(flatbuffers|fmt|ssl|benchmark)[0-9].*)/\1/p' | sort -u
)
(cd "$state/downloads" && apt-get "${options[@]}" -qq download "${packages[@]}")
for package in "$state"/downloads/*.deb; do dpkg-deb -x "$package" "$folder"; done

triplet=$(gcc -print-multiarch 2>/dev/null || echo "$(uname -m)-linux-gnu")
libraries=usr/lib/$triplet
rm -rf "$folder/usr/share/doc" "$folder/usr/share/man"
# Wrap flatc, so that it finds its shared library wherever the folder is moved.
if [[ " ${packages[*]} " = *" flatbuffers-compiler "* ]]; then
  mv "$folder/usr/bin/flatc" "$folder/usr/bin/flatc.real"
  cat >"$folder/usr/bin/flatc" <<END
#!/bin/sh
here=\$(dirname "\$(readlink -f "\$0")")
LD_LIBRARY_PATH=\$here/../../$libraries exec "\$here/flatc.real" "\$@"
END
  chmod +x "$folder/usr/bin/flatc"
fi
# The compiler looks for architecture-specific headers only in the system's include folder.
if [ -d "$folder/usr/include/$triplet" ]; then
  cp -r "$folder/usr/include/$triplet/." "$folder/usr/include/"
fi
echo "unpacked ${packages[*]} into $folder"
