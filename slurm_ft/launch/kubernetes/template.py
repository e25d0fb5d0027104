"""The user's own pod, as far as we add to it: whether its parts have the form that Kubernetes wants. Pure."""

from __future__ import annotations

from typing import Any

SCHEMA: dict[str, Any] = {
    "metadata": {"labels": {}},
    "spec": {
        "volumes": [{}],
        "tolerations": [{}],
        "containers": [{"env": [{}], "volumeMounts": [{}], "resources": {"limits": {}}}],
    },
}


def without_nulls(found: Any) -> Any:
    """What has no value in YAML is not there for Kubernetes."""
    if isinstance(found, dict):
        return {key: without_nulls(value) for key, value in found.items() if value is not None}
    return [without_nulls(each) for each in found if each is not None] if isinstance(found, list) else found


def find_type_error(found: Any, form: Any = SCHEMA, place: str = "") -> str:
    """The first part that is no list or no mapping and should be one, in a few words; '' where all are right."""
    if not isinstance(found, type(form)):
        return f"`{place}` is {found!r} and must be a {'list' if isinstance(form, list) else 'mapping'}"
    if isinstance(form, list):
        parts = [(each, form[0], f"{place}[{index}]") for index, each in enumerate(found)]
    else:
        parts = [(found[key], below, f"{place}.{key}".lstrip(".")) for key, below in form.items() if key in found]
    return next(filter(None, (find_type_error(*part) for part in parts)), "")
