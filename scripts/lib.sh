# Shell functions that the scripts in this directory source.
# shellcheck shell=bash

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
venv=${SLURM_FT_VENV:-$root/.venv}
conda=$root/.conda
# shellcheck disable=SC2034
kubernetes=${XDG_CACHE_HOME:-$HOME/.cache}/slurm-ft/kubernetes
torchft_pythons=(3.11 3.12 3.13) # torchft 0.2.0 has no wheel for a newer one, and does not compile for it

say() { printf '\n== %s\n' "$*" >&2; }

die() {
  printf 'error: %s\n' "$1" >&2
  [ $# -lt 2 ] || printf 'hint: %s\n' "$2" >&2
  exit 1
}

# apt_install PACKAGE...: install missing Debian packages. Without permission, print the command and fail.
apt_install() {
  local missing=() package
  for package; do
    dpkg-query -W -f='${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
  done
  [ ${#missing[@]} -gt 0 ] || return 0
  if ! command -v apt-get >/dev/null || [ "$(id -u)" -ne 0 ]; then
    printf 'hint: sudo apt-get install %s\n' "${missing[*]}" >&2
    return 1
  fi
  say "apt-get install ${missing[*]}"
  {
    flock 9 # scripts/test installs in the background, and a second apt-get would fail instead of waiting
    [ -n "${apt_updated:-}" ] || apt-get update -qq 9<&-
    apt_updated=yes
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null 9<&-
  } 9<"$root/scripts/lib.sh"
}

# conda_install PROGRAM: install a program from conda-forge into $conda/bin, if micromamba is available. Put that
# directory last on PATH, because it also contains the program's dependencies.
conda_install() {
  ! command -v "$1" >/dev/null && [ ! -x "$conda/bin/$1" ] || return 0
  command -v micromamba >/dev/null || return 1
  say "micromamba install $1"
  micromamba create --yes --quiet --prefix "$conda" --channel conda-forge "$1" >/dev/null
}

# conda_python: create a conda-forge Python in .conda-python. The tests of conda environments use it.
conda_python() {
  [ ! -x "$root/.conda-python/bin/pip" ] || return 0
  command -v micromamba >/dev/null || return 1
  say "micromamba install python"
  micromamba create --yes --quiet --prefix "$root/.conda-python" --channel conda-forge python=3.12 pip >/dev/null
}

# find_python VERSION...: print the path of the first of these Pythons that is on PATH, or else in pyenv.
find_python() {
  local version
  local program='import sys; print(sys.executable) if sys.version.startswith(sys.argv[1] + ".") else sys.exit(1)'
  for version; do
    "python$version" -c "$program" "$version" && return
    python3 -c "$program" "$version" && return
  done 2>/dev/null
  for version; do # .python-version hides pyenv's other versions
    PYENV_VERSION=$version python3 -c "$program" "$version" && return
  done 2>/dev/null
  return 1
}

# torchft_python: print a Python that torchft supports. Without one, get it from conda-forge if possible.
torchft_python() {
  find_python "${torchft_pythons[@]}" && return
  [ "${SLURM_FT_TORCH:-}" != installed ] && conda_python >&2 && echo "$root/.conda-python/bin/python"
}

# optimized_python: print the distribution's Python 3.11, if it can create environments and compile extensions. It needs a
# fifth less CPU time than a default build from source, such as pyenv's.
optimized_python() {
  /usr/bin/python3.11 -c 'import ensurepip, venv' 2>/dev/null && [ -f /usr/include/python3.11/Python.h ] &&
    echo /usr/bin/python3.11
}

# test_workers: print the number of parallel tests. It exceeds the cores, because real processes spend much time waiting.
test_workers() { echo "${SLURM_FT_TEST_WORKERS:-$(($(nproc) < 6 ? $(nproc) + 2 : 8))}"; }

# usage [FOLDER/]: print the comment at the top of the running script, which is in that folder below scripts/.
usage() { sed -n '2,/^[^#]/{/^#/!d;s/^# \{0,1\}//;p}' "$root/scripts/${1:-}$(basename "$0")"; }

# make_venv EXTRAS [PYTHON]: create this checkout's virtual environment, with slurm-ft and EXTRAS at the versions in
# scripts/constraints.txt. The default Python is one that torchft supports. Does nothing if its inputs are unchanged.
#
# SLURM_FT_TORCH selects the source of torch: `installed` uses your Python's, and any other value is an extra index or a
# directory of wheels. SLURM_FT_CONSTRAINTS overrides the constraints file; scripts/dev/check_newest sets it.
make_venv() {
  local python=${2:-} stamp want constraints=${SLURM_FT_CONSTRAINTS:-$root/scripts/constraints.txt} torch=${SLURM_FT_TORCH:-} pip found=()
  stamp=$venv/.installed-${1//,/-}
  want=$(cat "$root/setup.cfg" "$constraints"; echo "$torch")
  [ "$(cat "$stamp" 2>/dev/null)" != "$want" ] || return 0
  # An installed torch belongs to the Python on PATH.
  [[ $python || $torch == installed ]] || python=$(optimized_python) || true
  [ "$python" ] || python=$(torchft_python) ||
    die "torchft needs Python 3.11, 3.12 or 3.13, and there is none" "put one on PATH, as with \`uv python install 3.13\`"
  if ! "$python" -c 'import ensurepip, venv' 2>/dev/null; then
    apt_install python3-venv || die "$python cannot create virtual environments"
  fi
  if [ "$torch" = installed ]; then
    [ -x "$venv/bin/python" ] || "$python" -m venv --system-site-packages "$venv"
    with_installed_torch >"$venv/constraints.txt"
    constraints=$venv/constraints.txt
  elif [ -d "$torch" ]; then
    found=(--find-links "$torch")
  elif [ -n "$torch" ]; then
    local -x PIP_EXTRA_INDEX_URL="${PIP_EXTRA_INDEX_URL:-} $torch"
  fi
  [ -x "$venv/bin/python" ] || "$python" -m venv "$venv"
  pip=("$venv/bin/python" -m pip install --quiet --disable-pip-version-check --constraint "$constraints" "${found[@]}")
  "${pip[@]}" pip # the pip bundled with older Pythons takes 50% longer
  say "installing into $venv: $(which_torch "${pip[@]}")"
  # pip would compile bytecode on a single core, and build with the newest setuptools. A pip that predates build
  # constraints ignores the variable.
  PIP_BUILD_CONSTRAINT="file://${constraints// /%20}" "${pip[@]}" --no-compile --editable "${root}[$1]"
  compile_venv
  echo "$want" >"$stamp"
}

# compile_venv: compile the bytecode of the environment's packages on all cores.
compile_venv() {
  # The packages' own tests are a ninth of the source, and nothing imports them.
  "$venv/bin/python" -m compileall -q -j 0 -x '/site-packages/.*/tests/' "$venv"/lib/python*/site-packages >/dev/null || true
}

# with_installed_torch: print the constraints, with torch pinned to the installed version.
with_installed_torch() {
  local version
  version=$("$venv/bin/python" -c 'from importlib.metadata import version; print(version("torch"))' 2>/dev/null) ||
    die "there is no torch in the Python of $venv" "unset SLURM_FT_TORCH to download it"
  grep -vE '^(torch|triton)==' "$root/scripts/constraints.txt"
  echo "torch==$version"
}

# which_torch PIP-INSTALL...: describe the torch build that pip will download. Fetches only metadata.
which_torch() {
  "$@" --dry-run --no-deps --report - "$(sed -n 's/^ *\(torch>=.*\)/\1/p' "$root/setup.cfg")" | "$venv/bin/python" -c '
import json, sys
chosen = [item["metadata"] for item in json.load(sys.stdin)["install"]]
if not chosen:
    print("torch is already installed")
for torch in chosen:
    nvidia = any("nvidia" in need for need in torch.get("requires_dist", []))
    size = "NVIDIA GPUs, about 3 GB to fetch (SLURM_FT_TORCH selects another index: scripts/quickstart -h)"
    print("torch", torch["version"], "for", size if nvidia else "the CPU, about 0.5 GB to fetch with the rest")
'
}
