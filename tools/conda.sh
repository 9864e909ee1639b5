# Sourced by the scripts that create conda environments.

# The newest Python of conda-forge that the newest supported PyTorch has wheels for.
NEWEST_PYTHON=3.15

if ! conda=$(type -P micromamba || type -P mamba || type -P conda); then
  echo "$0: micromamba, mamba or conda is needed. Install one of them, and put it on PATH" >&2
  exit 1
fi
# The command that creates an environment. Append the folder and the packages.
conda_create=("$conda" create --quiet --yes --override-channels --channel conda-forge --prefix)

# CHECKOUT: selects the compiler of its build/release, if that exists. Each Python has its own name
# for the default compiler, and ccache shares no objects between two names.
use_compiler_of() {
  local cache=$1/build/release/CMakeCache.txt
  if [ -f "$cache" ]; then
    CXX=$(sed -n 's/^CMAKE_CXX_COMPILER:[A-Z]*=//p' "$cache")
    export CXX
  fi
}
