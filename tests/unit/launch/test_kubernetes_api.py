"""The fake Kubernetes API server matches responses recorded from a real one."""

from __future__ import annotations

import json
import threading
import urllib.request
from collections.abc import Iterator
from typing import Any
from urllib.error import HTTPError

import pytest

from tests.support.kubernetes_api import PODS, KubernetesApi, recorded

POD = {"spec": {"containers": []}}


@pytest.fixture
def api() -> Iterator[KubernetesApi]:
    with KubernetesApi() as api:
        yield api


def call(api: KubernetesApi, path: str, body: Any = None, method: str | None = None) -> tuple[int, Any]:
    data = None if body is None else json.dumps(body).encode()
    try:
        response = urllib.request.urlopen(urllib.request.Request(api.url + path, data, method=method), timeout=10)
    except HTTPError as error:
        response = error
    with response:
        text = response.read().decode()
    return response.status, json.loads(text) if text.startswith("{") else text


def create_pods(api: KubernetesApi, *names: str) -> None:
    for name in names:
        assert call(api, PODS, POD | {"metadata": {"name": name, "labels": {"run": name[0]}}})[0] == 201


def test_errors_match_the_recorded_responses(api: KubernetesApi) -> None:
    create_pods(api, "first")
    assert call(api, PODS, POD | {"metadata": {"name": "first"}}) == (409, recorded("exists")["body"])
    assert call(api, f"{PODS}/nobody") == (404, recorded("unknown")["body"])
    api.refuse("busy")
    assert call(api, PODS, POD) == (429, recorded("busy")["body"])
    create_pods(api, "second")


def test_lists_support_pagination_and_labels(api: KubernetesApi) -> None:
    create_pods(api, "a1", "a2", "a3", "b1")
    page = call(api, f"{PODS}?labelSelector=run%3Da&limit=2")[1]
    rest = call(api, f"{PODS}?labelSelector=run%3Da&limit=2&continue={page['metadata']['continue']}")[1]
    assert [pod["metadata"]["name"] for pod in page["items"] + rest["items"]] == ["a1", "a2", "a3"]
    assert "continue" not in rest["metadata"]


def test_watch_streams_changes_until_it_ends_or_expires(api: KubernetesApi) -> None:
    create_pods(api, "a1")
    version = call(api, PODS)[1]["metadata"]["resourceVersion"]
    with urllib.request.urlopen(f"{api.url}{PODS}?watch=1&resourceVersion={version}", timeout=10) as watch:
        api.become("a1", "killed")
        event = json.loads(watch.readline())
        assert (event["type"], event["object"]["status"]) == ("MODIFIED", recorded("killed")["body"]["status"])
        threading.Thread(target=api.end_watches).start()
        assert watch.readline() == b""
    api.forget()
    with urllib.request.urlopen(f"{api.url}{PODS}?watch=1&resourceVersion={version}", timeout=10) as watch:
        assert json.loads(watch.readline())["object"]["code"] == 410


def test_pod_on_a_dead_node_needs_force_deletion(api: KubernetesApi) -> None:
    create_pods(api, "a1")
    api.become("a1", "node-lost")
    assert call(api, f"{PODS}/a1", method="DELETE")[0] == 200
    assert call(api, f"{PODS}/a1")[0] == 200
    assert call(api, f"{PODS}/a1?gracePeriodSeconds=0", method="DELETE")[0] == 200
    assert call(api, f"{PODS}/a1")[0] == 404
