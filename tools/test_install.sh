#!/usr/bin/env bash
# Installs hora the way a user on a cluster does, and runs the demo and the C++ examples: in a new
# virtual environment outside the checkout, without root or GitHub, with the system read-only and its
# copies of fmt, expected, FlatBuffers and OpenSSL's headers and the CUDA Toolkit hidden. The build
# must fetch them by itself. PyTorch and the other Python dependencies are taken from PYTHON's
# environment. The wheel is built from the sdist; the git URL installs the last commit.
#
# Usage: tools/test_install.sh PYTHON wheel|git [PIP_OPTION...]
set -euo pipefail
cd "$(dirname "$0")/.."

python=$1 source=$2
shift 2

fail() {
  echo "test_install: $1" >&2
  tail -n 60 "$work/pip.log" >&2
  exit 1
}

if [ -z "${TEST_INSTALL_FOLDER:-}" ]; then
  if ! command -v apt-get >/dev/null || ! unshare --map-root-user --mount true 2>/dev/null; then
    echo "test_install: skipped: needs apt-get and user namespaces"
    exit 0
  fi
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  TEST_INSTALL_FOLDER=$work unshare --map-root-user --mount \
    "$PWD/tools/test_install.sh" "$python" "$source" "$@"
  exit
fi

# The rest runs in a private mount namespace, so the host does not see these mounts.
work=$TEST_INSTALL_FOLDER
for folder in /usr /var /etc; do mount --rbind -o ro "$folder" "$folder"; done
for path in /usr/{,local/}include/{,*-linux-gnu/}{fmt,tl,flatbuffers,openssl} \
  /usr/{,local/}{lib,lib/*-linux-gnu,share}/cmake/{fmt,flatbuffers,tl-expected} /usr/local/cuda*; do
  if [ -d "$path" ]; then mount -t tmpfs -o ro hidden "$path"; fi
done
for program in $(type -aP flatc nvcc); do mount --bind /dev/null "$program"; done
unset CONDA_PREFIX CMAKE_PREFIX_PATH CUDACXX CUDA_HOME CUDA_PATH
export GIT_ALLOW_PROTOCOL=file
as_user() { unshare --map-user=65534 --map-group=65534 "$@"; }

if [ "$source" = git ]; then
  requirement=git+file://$PWD
else
  "$python" -c "import scikit_build_core.build as b; b.build_sdist('$work')" >/dev/null
  requirement=$(echo "$work"/hora-*.tar.gz)
fi
checkout=$PWD
"$python" -m venv "$work/venv"
site_packages() { "$1" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }
site_packages "$python" >"$(site_packages "$work/venv/bin/python")/dependencies.pth"
cd "$work"
install() {
  local options=(--verbose --no-cache-dir --no-deps)
  if [ "$source" = git ]; then
    as_user venv/bin/pip install "${options[@]}" --ignore-installed "$@" "$requirement"
  else
    as_user venv/bin/pip wheel "${options[@]}" "$@" "$requirement" &&
      as_user venv/bin/pip install "${options[@]}" --ignore-installed hora-*.whl
  fi >pip.log 2>&1
}

# With no package source either, the build must fail and say what to install.
printf 'Dir::Etc::%s "/dev/null";\n' SourceList SourceParts >no_sources.conf
if APT_CONFIG=$PWD/no_sources.conf CMAKE_ARGS=-DHORA_CUDA=OFF install "$@"; then
  fail "the hidden libraries were found"
fi
grep -q 'apt-get install libssl-dev libfmt-dev libexpected-dev libflatbuffers-dev' pip.log ||
  fail "the failed build did not say what to install"
grep -q 'conda-forge openssl fmt cpp-expected flatbuffers$' pip.log || fail "the advice for conda is wrong"

install "$@" || fail "pip install $requirement failed"
for library in openssl fmt expected flatbuffers; do
  grep -q "hora: $library: unpacked from the distribution" pip.log || fail "$library was not unpacked"
done
grep -q 'Successfully installed.* nvidia-cuda-nvcc' pip.log || fail "nvcc was not taken from PyPI"
[ -e "$(site_packages venv/bin/python)/hora/hora_cuda.so" ] || fail "the CUDA plugin was not built"
as_user venv/bin/python -c 'import hora, sys; assert hora.__file__.startswith(sys.prefix)'
as_user venv/bin/horarun -np 2 venv/bin/python "$checkout/examples/00_demo.py" --rounds 1
as_user "$checkout/tools/test_cpp_examples.sh" venv
echo "test_install: installed from $source and ran the examples"
