"""The cluster's API as far as a run needs it: JSON objects go in and come out.

The official client finds the cluster and proves who we are; its connections are used directly, since its typed models
know only the fields of their own release.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NoReturn

from slurm_ft.errors import TryAgain, UsageError
from slurm_ft.launch.kubernetes.manifests import APP_NAME, Manifest
from slurm_ft.launch.kubernetes.status import describe_refusal, shorten

KINDS = {
    "Pod": "api/v1",
    "Secret": "api/v1",
    "Event": "api/v1",
    "ServiceAccount": "api/v1",
    "Job": "apis/batch/v1",
    "Role": "apis/rbac.authorization.k8s.io/v1",
    "RoleBinding": "apis/rbac.authorization.k8s.io/v1",
}
RETRYABLE_STATUSES = frozenset({408, 429, 500, 502, 503, 504})
"""Answers after which the same request may succeed."""
REQUEST_TIMEOUT = 30.0
PAGE_SIZE = 500
WATCH_SECONDS = 300
"""A watch ends after so long and is renewed: a connection that is dead without a word is noticed."""
POD_NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


class Refused(UsageError):
    """The cluster said no. `status` is HTTP's."""

    def __init__(self, status: int, message: str, hint: str) -> None:
        super().__init__(message, hint)
        self.status = status
        self.is_full = status == 403 and "quota" in message


class Busy(TryAgain):
    """The cluster does not answer, or asks us to come back, `after` so many seconds if it says."""

    def __init__(self, message: str, after: float = 0.0) -> None:
        super().__init__(message, "try again in a minute")
        self.after = after


class WatchExpired(Exception):
    """A watch cannot go on from where it was: what there is must be listed anew."""


class Api:
    """One namespace. Calls block. They raise Refused and Busy."""

    def __init__(self, namespace: str = "") -> None:
        """With the rights of our pod, or outside of one those of the user's kubeconfig. Raises UsageError."""
        try:
            import kubernetes
            import urllib3
        except ImportError:
            hint = "pip install 'slurm-ft[kubernetes]'"
            raise UsageError("the client for Kubernetes is not installed here", hint) from None
        self._settings = kubernetes.client.Configuration()
        try:
            default = _load_config(kubernetes.config, self._settings)
        except (kubernetes.config.ConfigException, OSError) as error:
            hint = "`kubectl get pods` must work here; see KUBECONFIG"
            raise UsageError(f"no way to a Kubernetes cluster: {error}", hint) from None
        self.namespace = namespace or default
        self._connections = kubernetes.client.ApiClient(self._settings).rest_client.pool_manager
        self._failures, self._timeout = (urllib3.exceptions.HTTPError, OSError), urllib3.Timeout

    def create(self, manifest: Manifest) -> Manifest:
        """`manifest`, as the cluster has completed it. Raises Refused with status 409 where it is there already."""
        made: Manifest = self._json("POST", manifest["kind"], "create", body=manifest)
        return made

    def get(self, kind: str, name: str) -> Manifest | None:
        """None where there is none."""
        found: Manifest | None = None
        with contextlib.suppress(FileNotFoundError):
            found = self._json("GET", kind, "get", name)
        return found

    def patch(self, kind: str, name: str, change: Manifest) -> None:
        """Change it, if it is there."""
        with contextlib.suppress(FileNotFoundError):
            self._json("PATCH", kind, "patch", name, body=change)

    def delete(self, kind: str, name: str, grace: int | None = None) -> None:
        """What is gone already is no error. With `grace` 0 the answer of its node is not waited for."""
        options: Manifest = {"propagationPolicy": "Background"}
        if grace is not None:
            options["gracePeriodSeconds"] = grace
        with contextlib.suppress(FileNotFoundError):
            self._json("DELETE", kind, "delete", name, body=options)

    def pods(self, selector: str) -> tuple[list[Manifest], str]:
        """All with these labels, and the version of the list, from which a watch goes on."""
        found: list[Manifest] = []
        query = {"labelSelector": selector, "limit": str(PAGE_SIZE)}
        while True:
            page = self._json("GET", "Pod", "list", query=query)
            found += page["items"]
            query["continue"] = page["metadata"].get("continue") or ""
            if not query["continue"]:
                return found, page["metadata"]["resourceVersion"]

    def events(self, name: str) -> list[Manifest]:
        """What the cluster tells of the objects of this name."""
        found: list[Manifest] = self._json(
            "GET", "Event", "list", query={"fieldSelector": f"involvedObject.name={name}"}
        )["items"]
        return found

    def watch(self, selector: str, version: str) -> Iterator[tuple[str, Manifest]]:
        """(ADDED | MODIFIED | DELETED | BOOKMARK, object), until the watch ends. Raises TooOld."""
        query = {
            "labelSelector": selector, "watch": "true", "allowWatchBookmarks": "true", "resourceVersion": version,
            "timeoutSeconds": str(WATCH_SECONDS),
        }  # fmt: skip
        with self._call("GET", "Pod", "watch", query=query, quiet=WATCH_SECONDS + REQUEST_TIMEOUT) as answer:
            for line in self._lines(answer):
                event = json.loads(line)
                if event["type"] != "ERROR":
                    yield event["type"], event["object"]
                elif event["object"].get("code") == 410:
                    raise WatchExpired
                else:
                    raise Busy(f"the watch of pods broke: {event['object'].get('message')}")

    def log(self, pod: str, follow: bool = False) -> Iterator[bytes]:
        """The lines that our container has printed, and with `follow` those that it prints."""
        query = {"container": APP_NAME, **({"follow": "true"} if follow else {})}
        with self._call("GET", "Pod", "read the log of", f"{pod}/log", query, quiet=None) as answer:
            yield from self._lines(answer)

    def _lines(self, answer: Any) -> Iterator[bytes]:
        left = b""
        try:
            for piece in answer.stream(65536, decode_content=True):
                *whole, left = (left + piece).split(b"\n")
                yield from whole
        except self._failures as error:
            raise Busy(f"the connection to the Kubernetes cluster broke: {_cause(error)}") from None
        if left:
            yield left

    def _json(
        self, verb: str, kind: str, what: str, name: str = "", query: Mapping[str, str] | None = None, body: Any = None
    ) -> Any:
        with self._call(verb, kind, what, name, query, body) as answer:
            try:
                return json.loads(answer.read())
            except self._failures as error:
                raise Busy(f"the connection to the Kubernetes cluster broke: {_cause(error)}") from None

    def _call(
        self,
        verb: str,
        kind: str,
        what: str,
        name: str = "",
        query: Mapping[str, str] | None = None,
        body: Any = None,
        quiet: float | None = REQUEST_TIMEOUT,
    ) -> Any:
        """The answer, whose body is still to be read; it may be `quiet` for so many seconds. Raises FileNotFoundError
        for an object that is not there."""
        things = f"{kind.lower()}s"
        place = f"{self._settings.host}/{KINDS[kind]}/namespaces/{self.namespace}/{things}{f'/{name}' if name else ''}"
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        if verb == "PATCH":
            headers["Content-Type"] = "application/merge-patch+json"
        for way in self._settings.auth_settings().values():
            if way["value"]:
                headers[way["key"]] = way["value"]
        try:
            answer = self._connections.request_encode_url(
                verb,
                place,
                fields=dict(query or {}),
                headers=headers,
                body=None if body is None else json.dumps(body),
                timeout=self._timeout(connect=REQUEST_TIMEOUT, read=quiet),
                preload_content=False,
                retries=False,
            )
            if answer.status < 300:
                return answer
            said = answer.read()
        except self._failures as error:
            raise Busy(f"the Kubernetes cluster does not answer: {_cause(error)}") from None
        self._refused(answer, said, f"{what} {things}", name)

    def _refused(self, answer: Any, said: bytes, what: str, name: str) -> NoReturn:
        try:
            message = str(json.loads(said).get("message", ""))
        except (ValueError, AttributeError):
            message = said.decode(errors="replace")
        if answer.status in RETRYABLE_STATUSES:
            after = answer.headers.get("Retry-After", "")
            words_ = f"Kubernetes cannot answer now: {shorten(message)}"
            raise Busy(words_, float(after) if after.isdigit() else 0.0)
        if answer.status == 404 and name:
            raise FileNotFoundError(message)
        raise Refused(answer.status, *describe_refusal(answer.status, message, what, self.namespace))


def default_namespace() -> str:
    """The one that `kubectl` takes without a word. No cluster is asked."""
    try:
        return Api().namespace
    except UsageError:
        return "default"


def _load_config(config: Any, settings: Any) -> str:
    """Fill in where the cluster is and who we are; gives the namespace that is meant without a word."""
    if "KUBERNETES_SERVICE_HOST" in os.environ and POD_NAMESPACE_FILE.exists():
        config.load_incluster_config(client_configuration=settings)
        return POD_NAMESPACE_FILE.read_text().strip()
    file = os.environ.get("KUBECONFIG")  # the client looks at it only once, when it is imported
    config.load_kube_config(file, client_configuration=settings)
    _, context = config.list_kube_config_contexts(file)
    return str(context["context"].get("namespace") or "default")


def _cause(error: BaseException) -> str:
    """The innermost reason: urllib3 wraps it several times."""
    reason = getattr(error, "reason", None)
    return _cause(reason) if isinstance(reason, BaseException) else shorten(str(error))
