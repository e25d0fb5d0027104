"""The API server of the tests answers as a real one was recorded to."""

from __future__ import annotations

import json
import threading
import urllib.request
from collections.abc import Iterator
from typing import Any
from urllib.error import HTTPError

import pytest

from tests.kubernetes_api import PODS, KubernetesApi, recorded

POD = {"spec": {"containers": []}}


@pytest.fixture
def api() -> Iterator[KubernetesApi]:
    with KubernetesApi() as api:
        yield api


def ask(api: KubernetesApi, path: str, body: Any = None, method: str | None = None) -> tuple[int, Any]:
    data = None if body is None else json.dumps(body).encode()
    try:
        answer = urllib.request.urlopen(urllib.request.Request(api.url + path, data, method=method), timeout=10)
    except HTTPError as error:
        answer = error
    with answer:
        text = answer.read().decode()
    return answer.status, json.loads(text) if text.startswith("{") else text


def make(api: KubernetesApi, *names: str) -> None:
    for name in names:
        assert ask(api, PODS, POD | {"metadata": {"name": name, "labels": {"run": name[0]}}})[0] == 201


def test_what_is_there_already_unknown_or_refused_is_said_in_the_words_of_a_real_server(api: KubernetesApi) -> None:
    make(api, "first")
    assert ask(api, PODS, POD | {"metadata": {"name": "first"}}) == (409, recorded("exists")["body"])
    assert ask(api, f"{PODS}/nobody") == (404, recorded("unknown")["body"])
    api.refuse("busy")
    assert ask(api, PODS, POD) == (429, recorded("busy")["body"])
    make(api, "second")


def test_lists_come_in_pages_and_by_label(api: KubernetesApi) -> None:
    make(api, "a1", "a2", "a3", "b1")
    page = ask(api, f"{PODS}?labelSelector=run%3Da&limit=2")[1]
    rest = ask(api, f"{PODS}?labelSelector=run%3Da&limit=2&continue={page['metadata']['continue']}")[1]
    assert [one["metadata"]["name"] for one in page["items"] + rest["items"]] == ["a1", "a2", "a3"]
    assert "continue" not in rest["metadata"]


def test_a_watch_tells_what_happens_until_it_ends_or_its_past_is_gone(api: KubernetesApi) -> None:
    make(api, "a1")
    began = ask(api, PODS)[1]["metadata"]["resourceVersion"]
    with urllib.request.urlopen(f"{api.url}{PODS}?watch=1&resourceVersion={began}", timeout=10) as watch:
        api.become("a1", "killed")
        found = json.loads(watch.readline())
        assert (found["type"], found["object"]["status"]) == ("MODIFIED", recorded("killed")["body"]["status"])
        threading.Thread(target=api.end_watches).start()
        assert watch.readline() == b""
    api.forget()
    with urllib.request.urlopen(f"{api.url}{PODS}?watch=1&resourceVersion={began}", timeout=10) as watch:
        assert json.loads(watch.readline())["object"]["code"] == 410


def test_a_pod_on_a_dead_node_goes_by_force_alone(api: KubernetesApi) -> None:
    make(api, "a1")
    api.become("a1", "node-lost")
    assert ask(api, f"{PODS}/a1", method="DELETE")[0] == 200
    assert ask(api, f"{PODS}/a1")[0] == 200
    assert ask(api, f"{PODS}/a1?gracePeriodSeconds=0", method="DELETE")[0] == 200
    assert ask(api, f"{PODS}/a1")[0] == 404
