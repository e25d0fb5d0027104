"""The shipped pod template, as a site would adapt it to the test cluster."""

import yaml

from slurm_ft.cli.templates import text
from slurm_ft.launch.kubernetes.job import without_nulls


def amd_template():
    template = without_nulls(yaml.safe_load(text("kubernetes_amd.yaml")))
    # Every mount changes the files' modes, as that of another pod on the claim would.
    del template["spec"]["securityContext"]["fsGroupChangePolicy"]
    # The nodes report this machine's CPUs, which may be only two.
    resources = {"requests": {"cpu": "200m", "memory": "1Gi"}, "limits": {"cpu": "2", "memory": "4Gi"}}
    template["spec"]["containers"][0]["resources"] = resources
    return template
