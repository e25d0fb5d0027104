"""Fixtures for a site-wide installation and the two module systems."""

from __future__ import annotations

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.debian import unpacked

ROOT = Path(__file__).resolve().parents[3]
BASIC = {"PATH": "/usr/bin:/bin", "LC_ALL": "C.UTF-8"}
SECONDS = 300.0
INSTALL_SECONDS = 900.0
"""Timeouts for one command, and for the installation, which downloads packages."""
CONSTRAINTS = (ROOT / "scripts" / "constraints.txt").as_uri()
PINNED_BUILD = {"PIP_CONSTRAINT": CONSTRAINTS, "PIP_BUILD_CONSTRAINT": CONSTRAINTS}
"""Or pip would build with the newest setuptools. Which variable applies depends on its version."""


def run(
    *argv: str, folder: Path, code: int = 0, seconds: float = SECONDS, **environment: str
) -> subprocess.CompletedProcess[str]:
    """Runs a command in `folder` with a minimal environment, plus the variables that pip needs."""
    pip = {name: value for name, value in os.environ.items() if name.startswith("PIP_") or "proxy" in name.lower()}
    environ = {**BASIC, "HOME": str(folder), **pip, **environment}
    result = subprocess.run(argv, env=environ, cwd=folder, capture_output=True, text=True, timeout=seconds)
    assert result.returncode == code, result.stdout + result.stderr
    return result


@pytest.fixture(scope="session")
def centre(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An installation that was moved to a directory with a space in its name."""
    folder = tmp_path_factory.mktemp("centre")
    original = folder / "made"
    moved = folder / "moved here" / "0.1"
    try:
        install = (str(ROOT / "scripts" / "install_centre"), "--prefix", str(original))
        run(*install, folder=folder, seconds=INSTALL_SECONDS, **PINNED_BUILD)
    except AssertionError as error:
        if "No matching distribution" in str(error) or "ensurepip" in str(error):
            pytest.skip(f"pip cannot install here: {str(error)[-200:]}")
        raise
    moved.parent.mkdir()
    original.rename(moved)
    run(str(ROOT / "scripts" / "build_modulefile"), str(moved), folder=folder)
    return moved


@dataclass(frozen=True)
class ModuleSystem:
    """A shell that defines `module`, independent of any module system on this machine."""

    name: str
    function: str

    def shell(self, lines: str, modules: Path, folder: Path, **environment: str) -> str:
        script = f'{self.function}\nexport MODULEPATH="{modules}"\nset -e\n{lines}\n'
        return run("bash", "--norc", "-c", script, folder=folder, LMOD_DIR="", **environment).stdout


@pytest.fixture(scope="session", params=["Environment Modules", "Lmod"])
def module_system(request: pytest.FixtureRequest) -> ModuleSystem:
    return environment_modules() if request.param == "Environment Modules" else lmod()


def environment_modules() -> ModuleSystem:
    root = unpacked("environment-modules", "tcl8.6", "libtcl8.6")
    command = next(root.glob("usr/lib/*/modulecmd.tcl"))
    libraries = next(root.glob("usr/lib/*/libtcl8.6.so")).parent
    tcl = f'LD_LIBRARY_PATH="{libraries}" TCL_LIBRARY="{root}/usr/share/tcltk/tcl8.6" "{root}/usr/bin/tclsh8.6"'
    return ModuleSystem("Environment Modules", f'module() {{ eval "$({tcl} "{command}" bash "$@")"; }}')


def lmod() -> ModuleSystem:
    root = unpacked("lmod", "lua5.3", "lua-filesystem", "lua-json", "lua-posix", "lua-term", "lua-lpeg")
    program = next(root.glob("usr/share/lmod/*/libexec/lmod"))
    patched = program.with_name("lmod-here")
    # Debian's Lmod searches for Lua modules only below /usr.
    text = program.read_text(encoding="utf-8").replace('"/usr/local/share/lua', f'"{root}/usr/local/share/lua')
    text = text.replace(";/usr/", f";{root}/usr/").replace('"/usr/local/lib', f'"{root}/usr/local/lib')
    patched.write_text(text, encoding="utf-8")
    lua = f'"{root}/usr/bin/lua5.3" "{patched}"'
    return ModuleSystem("Lmod", f'export LMOD_CMD="{patched}"; module() {{ eval "$({lua} bash "$@")"; }}')
