import os

from spack.package import depends_on, run_after, variant, version, working_dir
from spack_repo.builtin.build_systems.python import PythonPackage

CLONE = os.path.normpath(os.path.join(os.path.realpath(__file__), *[os.pardir] * 7))


class PySlurmFt(PythonPackage):
    """Fault-tolerant PyTorch training inside one Slurm allocation."""

    # slurm-ft has no public address. Override either of these with `package_attributes` in packages.yaml.
    url = f"file://{os.getcwd()}/slurm-ft-0.6.0.tar.gz"
    git = f"file://{CLONE}"

    version("main", branch="main")
    version("0.6.0")  # the archive contains this file, so this file cannot have its checksum

    variant("native", default=True, description="Build the native libraries")
    variant("monitoring", default=True, description="Support top, report --plot and metrics --serve")

    depends_on("cxx", type="build", when="+native")
    depends_on("py-setuptools@70.1:", type="build")

    depends_on("python@3.11:", type=("build", "run"))
    depends_on("py-click@8.1:", type="run")
    depends_on("py-cloudpickle@3.0:", type="run")
    depends_on("py-jinja2@3.1:", type="run")
    depends_on("py-numpy", type="run")
    depends_on("py-pyzmq@25:", type="run")
    depends_on("py-submitit@1.5.2:1.5", type="run")
    depends_on("py-tree-sitter@0.25:", type="run")
    depends_on("py-tree-sitter-bash@0.25:", type="run")
    depends_on("py-xxhash@2.0:", type="run")

    depends_on("py-matplotlib", type="run", when="+monitoring")
    depends_on("py-prometheus-client@0.20:", type="run", when="+monitoring")
    depends_on("py-textual@5.3:", type="run", when="+monitoring")

    # The other modules need torch, which is the user's.
    import_modules = ("slurm_ft", "slurm_ft.cli")

    def setup_build_environment(self, env):
        env.set("SLURM_FT_NATIVE", "required" if self.spec.satisfies("+native") else "off")

    def setup_run_environment(self, env):
        env.set("SLURM_FT_ROOT", self.prefix)

    @run_after("install")
    def keep_wheel(self):
        """Leaves a wheel in the prefix, so that users can install slurm-ft into environments of their own."""
        python = self.spec["python"].command
        options = ("--no-deps", "--no-build-isolation", "--no-index", "--no-cache-dir")
        with working_dir(self.stage.source_path):
            python("-m", "pip", "wheel", *options, "--wheel-dir", self.prefix.share.join("slurm-ft"), ".")
