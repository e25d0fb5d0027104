"""The Spack package and the easyconfig repeat the version and the requirements of setup.cfg."""

import configparser
import re
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from slurm_ft import __version__

ROOT = Path(__file__).resolve().parents[3]
RECIPES = ROOT / "scripts" / "recipes"
SPACK_PACKAGE = RECIPES / "spack_repo" / "slurm_ft" / "packages" / "py_slurm_ft" / "package.py"
IN_PYTHON_BUNDLE = {"click", "cloudpickle", "jinja2"}


def requirements():
    """What a central installation includes."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    extras = [setup["options.extras_require"][name] for name in ("metrics", "plots", "top")]
    return [Requirement(line) for line in " ".join([setup["options"]["install_requires"], *extras]).split()]


def test_spack_package_has_this_version_and_all_requirements():
    text = SPACK_PACKAGE.read_text()
    assert f'version("{__version__}")' in text
    assert f"/slurm-ft-{__version__}.tar.gz" in text
    minimums = dict(re.findall(r'depends_on\("py-([\w-]+)@?([\d.]*)', text))
    for requirement in requirements():
        assert requirement.specifier.contains(minimums[requirement.name] or "0"), requirement


def test_spack_package_finds_its_clone():
    (line,) = re.findall(r"^CLONE = .*", SPACK_PACKAGE.read_text(), re.MULTILINE)
    names = {"__file__": str(SPACK_PACKAGE)}
    exec(f"import os\n{line}", names)
    assert names["CLONE"] == str(ROOT)


def test_easyconfig_has_this_version_and_all_requirements():
    (path,) = RECIPES.glob(f"slurm-ft-{__version__}-*.eb")
    config = {"SOURCE_TAR_GZ": ""}
    exec(path.read_text(), config)
    assert config["version"] == __version__
    versions = {canonicalize_name(item[0]): item[1] for item in (*config["dependencies"], *config["exts_list"])}
    for requirement in requirements():
        if requirement.name not in {*IN_PYTHON_BUNDLE, "numpy"}:  # matplotlib's module loads numpy
            assert requirement.specifier.contains(versions[requirement.name]), requirement
