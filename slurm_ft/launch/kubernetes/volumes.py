"""Tells which of a pod's files outlast the pod."""

from __future__ import annotations

import posixpath
from pathlib import PurePosixPath

from slurm_ft.launch.kubernetes.manifests import Manifest, container

TEMPORARY_SOURCES = frozenset({"emptyDir", "ephemeral", "configMap", "secret", "projected", "downwardAPI", "image"})
"""The kinds of volume that are deleted with their pod. `hostPath` is not among them, since sites mount Lustre so."""


def is_persistent(pod: Manifest, path: str) -> bool:
    """Returns whether `path` is on a volume that outlasts the pod.

    Only the container runtime knows an image's working directory, so a relative path needs a `workingDir` to pass.
    """
    main = container(pod)
    location = PurePosixPath(posixpath.normpath(posixpath.join(main.get("workingDir", ""), path)))
    mounts = [mount for mount in main["volumeMounts"] if location.is_relative_to(mount["mountPath"])]
    if not mounts:
        return False
    innermost = max(mounts, key=lambda mount: len(mount["mountPath"]))
    sources = (volume.keys() - {"name"} for volume in pod["spec"]["volumes"] if volume["name"] == innermost["name"])
    # A volume without a source is an emptyDir.
    return any(source - TEMPORARY_SOURCES for source in sources)
