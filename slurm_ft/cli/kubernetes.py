"""`slurm-ft submit --cluster kubernetes`."""

from __future__ import annotations

import signal
import sys
from typing import TYPE_CHECKING, Any

import click

from slurm_ft.cli import common
from slurm_ft.cli.common import is_explicit, print_message
from slurm_ft.cli.spec_options import make_spec
from slurm_ft.errors import UsageError
from slurm_ft.slurm.units import parse_memory
from slurm_ft.util.units import MIB

if TYPE_CHECKING:  # other submissions load nothing of that package
    from slurm_ft.launch.kubernetes.api import Api
    from slurm_ft.launch.kubernetes.manifests import PodOptions

kubernetes_options = common.options(
    click.option("--volume", "volumes", multiple=True, metavar="CLAIM:/PATH",
                 help="Mount a PersistentVolumeClaim in every pod. The first holds the run folder. Repeatable."),
    click.option("--namespace", metavar="NAME", help="Kubernetes namespace.  [default: kubectl's current namespace]"),
    click.option("--pod-template", type=click.Path(exists=True, dir_okay=False), metavar="FILE",
                 help="Pod manifest (YAML) to use as the base of the run's pods."),
    click.option("--gpu-resource", default="amd.com/gpu", show_default=True, metavar="NAME",
                 help="Kubernetes resource name of the GPUs."),
    click.option("--service-account", metavar="NAME",
                 help="Service account that is allowed to manage pods.  [default: slurm-ft, created if missing]"),
    click.option("--head-cpus", type=click.FloatRange(0.01, 1024), metavar="N",
                 help="CPU request and limit of the head pod.  [default: about 0.25, limited to 2]"),
    click.option("--head-mem", metavar="SIZE",
                 help="Memory request and limit of the head pod.  [default: about 768M, limited to 3G]"),
)  # fmt: skip
MIN_HEAD_MIB = 64
POD_SETTINGS = ("image", "cpus_per_node", "mem")
KUBERNETES_ONLY = ("volumes", "namespace", "pod_template", "gpu_resource", "service_account", "head_cpus", "head_mem")
SLURM_ONLY = (
    "time_limit", "partition", "account", "qos", "sbatch_args", "local_run_dir", "chain", "stage", "binds",
    "container_runtime", "copies",
)  # fmt: skip


def _pod_memory(option: str, text: str | None, min_mib: int = 0) -> str:
    """Returns the value of a memory option as a Kubernetes quantity, or '' if it is unset."""
    from slurm_ft.launch.kubernetes.manifests import memory_quantity

    if not text:
        return ""
    try:
        size = parse_memory(text)
    except UsageError as error:
        raise UsageError(f"{option}: {error}", error.hint) from None
    if 0 < size < min_mib * MIB:
        raise UsageError(f"{option} {text} is too little to start the pod", "a bare number is in MiB; write e.g. 2G")
    return memory_quantity(text)


def submit_to_kubernetes(options: dict[str, Any]) -> None:
    """Submits the run as a Kubernetes Job and follows it, unless --no-wait or --parsable is set."""
    from slurm_ft.launch.kubernetes import job as kubernetes_job
    from slurm_ft.launch.kubernetes.api import Api, default_namespace

    for item in click.get_current_context().command.params:
        if item.name in SLURM_ONLY and is_explicit(item.name):
            raise UsageError(f"{item.opts[0]} is for Slurm", "configure pods with --pod-template")
    settings = common.current_settings().defaults()
    options |= {name: settings.get(name) for name in POD_SETTINGS if options[name] is None}
    ranks = options["ranks_per_node"] or options["gpus_per_node"] or 1
    spec = make_spec({**options, "image": ""}, "kubernetes", ranks)
    request = kubernetes_job.prepare(
        spec,
        _pod_options(options),
        options["runs"],
        options["run_dir"],
        options["setup"],
        options["tail"],
        options["service_account"] or "",
        options["verbose"],
    )
    for warning in request.warnings:
        common.warn(warning)
    if options["dry_run"]:
        click.echo(kubernetes_job.as_yaml(request.manifests(options["namespace"] or default_namespace())), nl=False)
        return
    api = Api(options["namespace"] or "")
    kubernetes_job.submit(request, api)
    if options["parsable"]:
        click.echo(request.run)
        return
    print_message(f"submitted {spec.name} as Job {request.run} in namespace {api.namespace}")
    print_message(f"run folder: {request.run_dir}")
    if not options["no_wait"]:
        sys.exit(_follow(api, request.run))


def _pod_options(options: dict[str, Any]) -> PodOptions:
    from slurm_ft.launch.kubernetes.job import read_template
    from slurm_ft.launch.kubernetes.manifests import PodOptions, parse_volume

    return PodOptions(
        image=options["image"] or "",
        volumes=tuple(parse_volume(text) for text in options["volumes"]),
        gpus=options["gpus_per_node"] or 0,
        gpu_resource=options["gpu_resource"],
        cpus=options["cpus_per_node"] or 0,
        memory=_pod_memory("--mem", options["mem"]),
        head_cpus=options["head_cpus"] or 0.0,
        head_memory=_pod_memory("--head-mem", options["head_mem"], MIN_HEAD_MIB),
        template=read_template(options["pod_template"]) if options["pod_template"] else None,
    )


def _follow(api: Api, run: str) -> int:
    """Prints the run's output and returns its exit code. Ctrl-C leaves it running."""
    from slurm_ft.launch.kubernetes.following import follow

    try:
        return follow(api, run, click.echo, common.warn)
    except KeyboardInterrupt:
        kubectl = f"kubectl -n {api.namespace}"
        print_message(f"detached from the run; `{kubectl} logs -f job/{run}` shows it")
        print_message(f"`{kubectl} delete job {run}` cancels it")
        return 128 + signal.SIGINT
