"""Adds node affinity to a pod manifest, on top of the template's own."""

from __future__ import annotations

from collections.abc import Collection

from slurm_ft.launch.kubernetes.manifests import PREFERRED, REQUIRED, Manifest


def exclude_nodes(pod: Manifest, nodes: Collection[str]) -> None:
    """Keeps the pod off `nodes`. Selector terms are alternatives, so each of them gets the exclusion."""
    if nodes:
        required = _node_affinity(pod).setdefault(REQUIRED, {})
        required["nodeSelectorTerms"] = required.get("nodeSelectorTerms") or [{}]
        for term in required["nodeSelectorTerms"]:
            term.setdefault("matchFields", []).extend(_by_name("NotIn", nodes))


def avoid_nodes(pod: Manifest, nodes: Collection[str]) -> None:
    """Makes the scheduler prefer other nodes."""
    _prefer(pod, _by_name("NotIn", nodes))


def prefer_node(pod: Manifest, node: str) -> None:
    _prefer(pod, _by_name("In", [node]))


def _prefer(pod: Manifest, fields: list[Manifest]) -> None:
    if fields:
        _node_affinity(pod).setdefault(PREFERRED, []).append({"weight": 100, "preference": {"matchFields": fields}})


def _by_name(operator: str, nodes: Collection[str]) -> list[Manifest]:
    """Selects by name, since the hostname label differs from it on some clouds. A field takes only one value."""
    return [{"key": "metadata.name", "operator": operator, "values": [node]} for node in sorted(nodes)]


def _node_affinity(pod: Manifest) -> Manifest:
    affinity: Manifest = pod["spec"].setdefault("affinity", {}).setdefault("nodeAffinity", {})
    return affinity
