#!/bin/sh
# The command of a head pod: kubernetes_head.sh VERSION INSTALL_DIR ARGUMENTS...
# Runs the head (submit/kubernetes.py) with a Python that has slurm-ft VERSION. If the image lacks it, this script creates a
# virtual environment in INSTALL_DIR. The run's agents use the same Python.
set -u
version=$1 install_dir=$2
shift 2
python=$(command -v python3 || command -v python) || {
  echo "error: the image has no Python" >&2
  exit 2
}
"$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' || {
  echo "error: the image has $("$python" --version 2>&1), and slurm-ft needs 3.11 or later" >&2
  exit 2
}
# The options -P and -X are those of util/own_python.py.
has_slurm_ft() {
  "$1" -P -X slurm_ft -c 'import slurm_ft, kubernetes, sys; sys.exit(slurm_ft.__version__ != sys.argv[1])' "$version" 2>/dev/null
}
if ! has_slurm_ft "$python"; then
  if ! has_slurm_ft "$install_dir/bin/python"; then
    echo "the image has no slurm-ft $version: installing it into $install_dir"
    new=$install_dir.$(uname -n) # the hostname is unique per pod, but PIDs are not
    if ! "$python" -P -m venv --system-site-packages --without-pip "$new" ||
      ! "$python" -P -c '
import site, subprocess, sys
ask = "import sysconfig; print(sysconfig.get_path(\"purelib\"))"
purelib = subprocess.check_output([sys.argv[1], "-P", "-c", ask], text=True).strip()
# If the image uses a virtual environment, --system-site-packages does not include its packages.
lines = [f"import site; site.addsitedir({each!r})" for each in site.getsitepackages()]
print(*lines, sep="\n", file=open(f"{purelib}/image.pth", "w"))' "$new/bin/python" ||
      ! "$new/bin/python" -P -m pip install --quiet --disable-pip-version-check -r /etc/slurm-ft/requirements.txt ||
      ! cat /etc/slurm-ft-package/slurm_ft.tar.bz2.* | "$new/bin/python" -P -c '
import io, sys, sysconfig, tarfile
safely = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}  # since 3.11.4
archive = tarfile.open(fileobj=io.BytesIO(sys.stdin.buffer.read()))
archive.extractall(sysconfig.get_path("purelib"), **safely)'; then
      echo "error: slurm-ft cannot be installed; choose an image that has it" >&2
      exit 2
    fi
    cat >"$new/bin/slurm-ft" <<'END'
#!/bin/sh
exec "${0%/*}/python" -P -X slurm_ft -c 'import sys; from slurm_ft.cli import main; sys.argv[0] = "slurm-ft"; main()' "$@"
END
    chmod +x "$new/bin/slurm-ft"
    if has_slurm_ft "$install_dir/bin/python"; then # another run installed it first and may be using it
      rm -rf "$new"
    else
      rm -rf "$install_dir"
      mv "$new" "$install_dir"
    fi
  fi
  python=$install_dir/bin/python
fi
exec "$python" -P -X slurm_ft -m slurm_ft.launch.kubernetes.entry "" -- \
  "$python" -P -X slurm_ft -m slurm_ft.submit.kubernetes "$@"
