"""A small Kubernetes API client that sends and receives plain JSON objects.

The official client provides configuration, authentication and connections. Its typed models are bypassed, because they
know only the fields of their own Kubernetes release.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NoReturn

from slurm_ft.errors import TryAgain, UsageError
from slurm_ft.launch.kubernetes.manifests import APP_NAME, Manifest
from slurm_ft.launch.kubernetes.status import describe_refusal, shorten
from slurm_ft.util import lookup
from slurm_ft.util.installation import install_hint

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
"""HTTP statuses after which the same request may succeed."""
REQUEST_TIMEOUT = 30.0
CONFLICT_DELAYS = (0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 4.0)
"""Mean seconds between retries of a create request that conflicted with another update of the namespace's quota."""
PAGE_SIZE = 500
WATCH_SECONDS = 300
"""Seconds after which a watch is renewed, so that a silently dropped connection is detected."""
POD_NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


class RequestRefused(UsageError):
    """The API server rejected a request with the HTTP status `status`."""

    def __init__(self, status: int, message: str, hint: str, is_quota_exceeded: bool = False) -> None:
        super().__init__(message, hint)
        self.status = status
        self.is_quota_exceeded = status == 403 and is_quota_exceeded


class Busy(TryAgain):
    """The API server is unreachable or overloaded. `retry_after` is its Retry-After in seconds, or 0."""

    def __init__(self, message: str, retry_after: float = 0.0) -> None:
        super().__init__(message, "try again in a minute")
        self.retry_after = retry_after


class Conflict(Busy):
    """A request lost a race, usually for the namespace's quota, and had no effect."""


class WatchExpired(Exception):
    """The watch's resourceVersion is too old (HTTP 410), so the pods must be listed again."""


class Api:
    """A blocking client for one namespace. Its methods raise Refused and Busy."""

    def __init__(self, namespace: str = "") -> None:
        """Uses the pod's service account inside a pod, and the user's kubeconfig elsewhere. Raises UsageError."""
        try:
            import kubernetes
            import urllib3
        except ImportError:
            hint = install_hint("kubernetes")
            raise UsageError("the Kubernetes client is not installed", hint) from None
        self._settings = kubernetes.client.Configuration()
        try:
            default = _load_config(kubernetes.config, self._settings)
        except (kubernetes.config.ConfigException, OSError) as error:
            hint = "check KUBECONFIG, and that `kubectl get pods` works"
            raise UsageError(f"cannot load the Kubernetes configuration: {error}", hint) from None
        self.namespace = namespace or default
        self._connections = kubernetes.client.ApiClient(self._settings).rest_client.pool_manager
        self._network_errors = (urllib3.exceptions.HTTPError, OSError)
        self._timeout = urllib3.Timeout

    def create(self, manifest: Manifest) -> Manifest:
        """Creates an object and returns the server's version. Raises RequestRefused with status 409 if it exists."""
        for delay in CONFLICT_DELAYS:
            with contextlib.suppress(Conflict):
                return dict(self._json("POST", manifest["kind"], "create", body=manifest))
            time.sleep(random.uniform(0.5, 1.5) * delay)
        return dict(self._json("POST", manifest["kind"], "create", body=manifest))

    def get(self, kind: str, name: str) -> Manifest | None:
        """Returns the object, or None if it does not exist."""
        with contextlib.suppress(FileNotFoundError):
            return dict(self._json("GET", kind, "get", name))
        return None

    def patch(self, kind: str, name: str, change: Manifest) -> None:
        """Applies a merge patch to the object, if it exists."""
        with contextlib.suppress(FileNotFoundError):
            self._json("PATCH", kind, "patch", name, body=change)

    def delete(self, kind: str, name: str, grace: int | None = None) -> None:
        """Deletes the object, if it exists. A `grace` of 0 does not wait for the node's confirmation."""
        options: Manifest = {"propagationPolicy": "Background"}
        if grace is not None:
            options["gracePeriodSeconds"] = grace
        with contextlib.suppress(FileNotFoundError):
            self._json("DELETE", kind, "delete", name, body=options)

    def pods(self, selector: str) -> tuple[list[Manifest], str]:
        """Returns the pods that match `selector`, and the resourceVersion from which to start a watch."""
        items: list[Manifest] = []
        query = {"labelSelector": selector, "limit": str(PAGE_SIZE)}
        while True:
            page = self._json("GET", "Pod", "list", query=query)
            items += page["items"]
            query["continue"] = page["metadata"].get("continue") or ""
            if not query["continue"]:
                return items, page["metadata"]["resourceVersion"]

    def events(self, name: str) -> list[Manifest]:
        """Returns the Kubernetes events of the objects named `name`."""
        return list(self._json("GET", "Event", "list", query={"fieldSelector": f"involvedObject.name={name}"})["items"])

    def watch(self, selector: str, version: str) -> Iterator[tuple[str, Manifest]]:
        """Yields (ADDED | MODIFIED | DELETED | BOOKMARK, pod) until the watch ends. Raises WatchExpired."""
        query = {
            "labelSelector": selector, "watch": "true", "allowWatchBookmarks": "true", "resourceVersion": version,
            "timeoutSeconds": str(WATCH_SECONDS),
        }  # fmt: skip
        with self._call("GET", "Pod", "watch", query=query, read_timeout=WATCH_SECONDS + REQUEST_TIMEOUT) as response:
            for line in self._lines(response):
                event = json.loads(line)
                if event["type"] != "ERROR":
                    yield event["type"], event["object"]
                elif event["object"].get("code") == 410:
                    raise WatchExpired
                else:
                    raise Busy(f"the pod watch failed: {event['object'].get('message')}")

    def log(self, pod: str, follow: bool = False) -> Iterator[bytes]:
        """Yields the log lines of the pod's slurm-ft container. With `follow`, also waits for new lines."""
        query = {"container": APP_NAME, **({"follow": "true"} if follow else {})}
        with self._call("GET", "Pod", "read the log of", f"{pod}/log", query, read_timeout=None) as response:
            yield from self._lines(response)

    def _lines(self, response: Any) -> Iterator[bytes]:
        partial = b""
        try:
            for chunk in response.stream(65536, decode_content=True):
                *lines, partial = (partial + chunk).split(b"\n")
                yield from lines
        except self._network_errors as error:
            raise Busy(f"lost the connection to the Kubernetes API server: {_cause(error)}") from None
        if partial:
            yield partial

    def _json(self, verb: str, kind: str, action: str, name: str = "", **request: Any) -> Any:
        """Like `_call`, but returns the parsed response."""
        with self._call(verb, kind, action, name, **request) as response:
            try:
                return json.loads(response.read())
            except self._network_errors as error:
                raise Busy(f"lost the connection to the Kubernetes API server: {_cause(error)}") from None

    def _call(
        self,
        verb: str,
        kind: str,
        action: str,
        name: str = "",
        query: Mapping[str, str] | None = None,
        body: Any = None,
        read_timeout: float | None = REQUEST_TIMEOUT,
    ) -> Any:
        """Sends a request and returns the unread response. Raises FileNotFoundError if the object is missing."""
        resource = f"{kind.lower()}s"
        url = f"{self._settings.host}/{KINDS[kind]}/namespaces/{self.namespace}/{resource}{f'/{name}' if name else ''}"
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        if verb == "PATCH":
            headers["Content-Type"] = "application/merge-patch+json"
        for auth in self._settings.auth_settings().values():
            if auth["value"]:
                headers[auth["key"]] = auth["value"]
        try:
            response = self._connections.request_encode_url(
                verb,
                url,
                fields=dict(query or {}),
                headers=headers,
                body=None if body is None else json.dumps(body),
                timeout=self._timeout(connect=REQUEST_TIMEOUT, read=read_timeout),
                preload_content=False,
                retries=False,
            )
            if response.status < 300:
                return response
            error_body = response.read()
        except self._network_errors as error:
            raise Busy(f"cannot reach the Kubernetes API server: {_cause(error)}") from None
        self._raise_for_status(response, error_body, f"{action} {resource}", name)

    def _raise_for_status(self, response: Any, error_body: bytes, action: str, name: str) -> NoReturn:
        try:
            status = json.loads(error_body)
            message = str(status.get("message", ""))
            reason = status.get("reason")
        except (ValueError, AttributeError):
            message = error_body.decode(errors="replace")
            reason = None
        if (response.status == 409 and reason != "AlreadyExists") or "status unknown for quota" in message:
            raise Conflict(f"cannot {action} yet: {shorten(message)}")
        if response.status in RETRYABLE_STATUSES:
            retry_after = response.headers.get("Retry-After", "")
            description = f"the Kubernetes API server is temporarily unavailable: {shorten(message)}"
            raise Busy(description, float(retry_after) if retry_after.isdigit() else 0.0)
        if response.status == 404 and name:
            raise FileNotFoundError(message)
        description, hint = describe_refusal(response.status, message, action, self.namespace)
        raise RequestRefused(response.status, description, hint, "exceeded quota" in message)


def default_namespace() -> str:
    """Returns the namespace that kubectl uses by default, without contacting the cluster."""
    try:
        return Api().namespace
    except UsageError:
        return "default"


def _load_config(config: Any, settings: Any) -> str:
    """Loads the cluster's address and credentials into `settings`, and returns the default namespace."""
    if "KUBERNETES_SERVICE_HOST" in os.environ and lookup.exists(POD_NAMESPACE_FILE):
        config.load_incluster_config(client_configuration=settings)
        return POD_NAMESPACE_FILE.read_text().strip()
    file = os.environ.get("KUBECONFIG")  # the client itself reads this variable only at import time
    config.load_kube_config(file, client_configuration=settings)
    _, context = config.list_kube_config_contexts(file)
    return str(context["context"].get("namespace") or "default")


def _cause(error: BaseException) -> str:
    """Returns the innermost reason of an error that urllib3 has wrapped."""
    reason = getattr(error, "reason", None)
    return _cause(reason) if isinstance(reason, BaseException) else shorten(str(error))
