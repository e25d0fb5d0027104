"""Validates the fields of a user's pod template that slurm-ft extends."""

from __future__ import annotations

from typing import Any

from slurm_ft.launch.kubernetes.manifests import PREFERRED, REQUIRED

PLACEMENT_RULE: dict[str, Any] = {"labelSelector": {"matchExpressions": [{}]}}
POD_AFFINITY = {REQUIRED: [PLACEMENT_RULE], PREFERRED: [{"podAffinityTerm": PLACEMENT_RULE}]}
RESOURCES: dict[str, Any] = {"limits": {}, "requests": {}}
SCHEMA: dict[str, Any] = {
    "metadata": {"labels": {}, "annotations": {}},
    "spec": {
        "volumes": [{"emptyDir": {}}],
        "tolerations": [{}],
        "affinity": {
            "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchFields": [{}]}]}, PREFERRED: [{}]},
            "podAffinity": POD_AFFINITY,
            "podAntiAffinity": POD_AFFINITY,
        },
        "topologySpreadConstraints": [PLACEMENT_RULE],
        "initContainers": [{"ports": [{}], "resources": RESOURCES}],
        "containers": [{"workingDir": "", "env": [{}], "volumeMounts": [{"mountPath": ""}], "resources": RESOURCES}],
    },
}
TYPE_NAMES: dict[type, str] = {list: "list", dict: "mapping", str: "string"}
REQUIRED_KEYS = {"volumes": ("name",), "volumeMounts": ("name", "mountPath")}
"""The keys that every item of these lists must have."""


def without_nulls(node: Any) -> Any:
    """Removes null values recursively, because Kubernetes treats them as absent."""
    if isinstance(node, dict):
        return {key: without_nulls(value) for key, value in node.items() if value is not None}
    return [without_nulls(item) for item in node if item is not None] if isinstance(node, list) else node


def find_type_error(node: Any, schema: Any = SCHEMA, path: str = "") -> str | None:
    """Describes the first field that is missing or has the wrong type. Returns None if all are valid."""
    if not isinstance(node, type(schema)):
        return f"`{path}` is {node!r} and must be a {TYPE_NAMES[type(schema)]}"
    if isinstance(schema, str):
        return None
    if isinstance(schema, list):
        for key in REQUIRED_KEYS.get(path.rpartition(".")[2], ()):
            if any(isinstance(item, dict) and key not in item for item in node):
                return f"an item of `{path}` has no `{key}`"
        parts = [(item, schema[0], f"{path}[{index}]") for index, item in enumerate(node)]
    else:
        parts = [(node[key], child, f"{path}.{key}".lstrip(".")) for key, child in schema.items() if key in node]
    for part in parts:
        if error := find_type_error(*part):
            return error
    return None
