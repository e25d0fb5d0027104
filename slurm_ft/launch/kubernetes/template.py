"""Validates the fields of a user's pod template that slurm-ft extends."""

from __future__ import annotations

from typing import Any

from slurm_ft.launch.kubernetes.affinity import PREFERRED, REQUIRED

SCHEMA: dict[str, Any] = {
    "metadata": {"labels": {}},
    "spec": {
        "volumes": [{"emptyDir": {}}],
        "tolerations": [{}],
        "affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchFields": [{}]}]}, PREFERRED: [{}]}},
        "initContainers": [{"resources": {"limits": {}, "requests": {}}}],
        "containers": [{"env": [{}], "volumeMounts": [{}], "resources": {"limits": {}, "requests": {}}}],
    },
}


def without_nulls(node: Any) -> Any:
    """Removes null values recursively, because Kubernetes treats them as absent."""
    if isinstance(node, dict):
        return {key: without_nulls(value) for key, value in node.items() if value is not None}
    return [without_nulls(item) for item in node if item is not None] if isinstance(node, list) else node


def find_type_error(node: Any, schema: Any = SCHEMA, path: str = "") -> str:
    """Describes the first field that should be a list or mapping but is not. Returns '' if all are valid."""
    if not isinstance(node, type(schema)):
        return f"`{path}` is {node!r} and must be a {'list' if isinstance(schema, list) else 'mapping'}"
    if isinstance(schema, list):
        parts = [(item, schema[0], f"{path}[{index}]") for index, item in enumerate(node)]
    else:
        parts = [(node[key], child, f"{path}.{key}".lstrip(".")) for key, child in schema.items() if key in node]
    return next(filter(None, (find_type_error(*part) for part in parts)), "")
