"""A fake Kubernetes API server. It stores objects, serves watches, and replays the error responses of a real server
(tests/support/recorded/kubernetes, written by scripts/dev/record_kubernetes).

    with KubernetesApi() as api:
        api.refuse("quota")                  # the next POST fails because the quota is exhausted
        ...                                  # a client of api.url creates the pod `r0`
        api.become("r0", "running")          # the pod gets the recorded status of a running pod
        api.end_watches()
"""

from __future__ import annotations

import json
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

RECORDED = Path(__file__).parent / "recorded" / "kubernetes"
JSON = "application/json"
PODS = "/api/v1/namespaces/default/pods"

Object = dict[str, Any]
Reply = tuple[int, dict[str, str], Object | str]


def recorded(name: str, **replaced: str) -> Object:
    """Returns a recorded response: status, headers, and body or events. `replaced` maps old strings to new ones."""
    text = (RECORDED / f"{name}.json").read_text()
    for old, new in replaced.items():
        text = text.replace(old, new)
    resource: Object = json.loads(text)
    return resource


class KubernetesApi:
    """Stores objects of any kind by path. They change only through requests and the methods below."""

    def __init__(self) -> None:
        self.objects: dict[str, Object] = {}
        self.logs: dict[str, str] = {}
        """Container output by pod name."""
        self.asked: list[tuple[str, str]] = []
        """Method and path of each request."""
        self._refusals: dict[str, list[str]] = defaultdict(list)
        self._events: list[tuple[int, str, str, Object]] = []  # version, path, event type, object at that version
        self._version = 1000
        self._oldest = 0
        self._round = 0
        self._changed = threading.Condition()
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), self._handler())
        self._server.daemon_threads = True

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._server.server_port}"

    def __enter__(self) -> KubernetesApi:
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *error: object) -> None:
        self.end_watches()
        self._server.shutdown()
        self._server.server_close()

    # --- controls for tests ---

    def refuse(self, name: str, method: str = "POST", times: int = 1) -> None:
        """Replays the recorded response `name` for the next `times` requests with this method."""
        self._refusals[method] += [name] * times

    def become(self, pod: str, name: str, namespace: str = "default") -> None:
        """Gives the pod the status and deletion timestamp of the recorded pod `name`."""
        path = f"/api/v1/namespaces/{namespace}/pods/{pod}"
        recording = recorded(name)["body"]
        with self._changed:
            resource = self.objects[path]
            deletion = {key: value for key, value in recording["metadata"].items() if key.startswith("deletion")}
            metadata = resource["metadata"] | deletion
            spec = {"nodeName": recording["spec"]["nodeName"]} if "nodeName" in recording["spec"] else {}
            self._put(
                path,
                "MODIFIED",
                resource | {"metadata": metadata, "status": recording["status"], "spec": resource["spec"] | spec},
            )

    def remove(self, path: str) -> None:
        """Deletes an object, as another client would."""
        with self._changed:
            self._put(path, "DELETED", self.objects.pop(path))

    def end_watches(self) -> None:
        """Closes all watches, as a real server does after a few minutes."""
        with self._changed:
            self._round += 1
            self._changed.notify_all()

    def forget(self) -> None:
        """Expires all resource versions, so that watches from them get 410 Gone."""
        with self._changed:
            self._version += 1
            self._oldest = self._version
        self.end_watches()

    # --- request handlers ---

    def answer(self, method: str, path: str, query: dict[str, str], body: Object) -> Reply:
        with self._changed:
            self.asked.append((method, path))
            if self._refusals[method]:
                return _reply(recorded(self._refusals[method].pop(0)))
            return getattr(self, f"_{method.lower()}")(path, query, body)

    def _post(self, path: str, query: dict[str, str], body: Object) -> Reply:
        name = body["metadata"]["name"]
        if f"{path}/{name}" in self.objects:
            return _reply(recorded("exists", first=name))
        namespace = path.split("/namespaces/")[-1].split("/")[0] if "/namespaces/" in path else ""
        defaults = {"namespace": namespace, "uid": f"uid-{self._version}", "creationTimestamp": _now()}
        status = {"status": recorded("created")["body"]["status"]} if path.endswith("/pods") else {}
        return 201, {}, self._put(f"{path}/{name}", "ADDED", status | body | {"metadata": defaults | body["metadata"]})

    def _get(self, path: str, query: dict[str, str], body: Object) -> Reply:
        if path in self.objects:
            return 200, {}, self.objects[path]
        if _is_object_path(path):
            return _reply(recorded("unknown", nobody=path.rpartition("/")[2]))
        items = [
            item
            for known, item in sorted(self.objects.items())
            if _collection(known) == path and _matches_selectors(item, query)
        ]
        metadata: Object = {"resourceVersion": str(self._version)}
        first = int(query.get("continue", 0))
        limit = int(query.get("limit", 0)) or len(items)
        if len(items) > first + limit:
            metadata |= {"continue": str(first + limit), "remainingItemCount": len(items) - first - limit}
        return (
            200,
            {},
            {"kind": "List", "apiVersion": "v1", "metadata": metadata, "items": items[first : first + limit]},
        )

    def _patch(self, path: str, query: dict[str, str], body: Object) -> Reply:
        if path not in self.objects:
            return _reply(recorded("unknown", nobody=path.rpartition("/")[2]))
        return 200, {}, self._put(path, "MODIFIED", _merged(self.objects[path], body))

    def _delete(self, path: str, query: dict[str, str], body: Object) -> Reply:
        """A pod that remains after its deletion timestamp was set is on a dead node. Only force removes it."""
        if path not in self.objects:
            return _reply(recorded("unknown", nobody=path.rpartition("/")[2]))
        resource = self.objects[path]
        forced = str(query.get("gracePeriodSeconds", body.get("gracePeriodSeconds", ""))) == "0"
        if "deletionTimestamp" in resource["metadata"] and not forced:
            return 200, {}, resource
        if not forced:
            resource = self._put(path, "MODIFIED", _merged(resource, {"metadata": {"deletionTimestamp": _now()}}))
        del self.objects[path]
        self._put(path, "DELETED", resource)
        return 200, {}, resource

    def _put(self, path: str, kind: str, resource: Object) -> Object:
        """Stores a new version of an object and notifies the watches."""
        self._version += 1
        resource = _merged(resource, {"metadata": {"resourceVersion": str(self._version)}})
        if kind != "DELETED":
            self.objects[path] = resource
        self._events.append((self._version, path, kind, resource))
        self._changed.notify_all()
        return resource

    def watched(self, path: str, query: dict[str, str]) -> Iterator[Object]:
        """Yields the events after the requested version until the watch ends."""
        version = int(query.get("resourceVersion") or 0)
        ends = time.monotonic() + int(query.get("timeoutSeconds", 300))
        with self._changed:
            self.asked.append(("WATCH", path))
            watch_round = self._round
            gone = version < self._oldest
        if gone:
            yield from recorded("watch-gone")["events"]
            return
        while True:
            with self._changed:
                events = [event for event in self._events if event[0] > version]
                if not events:
                    if self._round != watch_round or (left := ends - time.monotonic()) <= 0:
                        return
                    self._changed.wait(left)
                    continue
            version = events[-1][0]
            for _, where, kind, resource in events:
                if _collection(where) == path and _matches_selectors(resource, query):
                    yield {"type": kind, "object": resource}

    def _handler(api) -> type[BaseHTTPRequestHandler]:
        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def serve(self) -> None:
                url = urlsplit(self.path)
                query = {key: values[-1] for key, values in parse_qs(url.query).items()}
                text = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                if query.get("watch") in ("1", "true", "True"):
                    self.stream(url.path, query)
                elif url.path.endswith("/log"):
                    self.send(200, {"Content-Type": "text/plain"}, api.logs.get(url.path.split("/")[-2], "").encode())
                else:
                    status, headers, resource = api.answer(self.command, url.path, query, json.loads(text or "{}"))
                    output = resource if isinstance(resource, str) else json.dumps(resource)
                    self.send(status, {"Content-Type": JSON} | headers, output.encode())

            do_GET = do_POST = do_PATCH = do_DELETE = serve

            def send(self, status: int, headers: dict[str, str], text: bytes) -> None:
                self.send_response(status)
                for key, value in (headers | {"Content-Length": str(len(text))}).items():
                    self.send_header(key, value)
                self.end_headers()
                self.wfile.write(text)

            def stream(self, path: str, query: dict[str, str]) -> None:
                self.send_response(200)
                self.send_header("Content-Type", JSON)
                self.send_header("Transfer-Encoding", "chunked")
                self.end_headers()
                for event in api.watched(path, query):
                    self.write_chunk(json.dumps(event).encode() + b"\n")
                self.write_chunk(b"")

            def write_chunk(self, text: bytes) -> None:
                self.wfile.write(f"{len(text):x}\r\n".encode() + text + b"\r\n")

            def log_message(self, *args: object) -> None:
                pass

        return Handler


def _reply(answer: Object) -> Reply:
    return answer["status"], answer["headers"], answer["body"]


def _is_object_path(path: str) -> bool:
    """Returns whether the path names a single object rather than a collection."""
    parts = path.strip("/").split("/")
    parts = parts[2:] if parts[0] == "api" else parts[3:]
    return len(parts[2:] if parts[0] == "namespaces" and len(parts) > 2 else parts) > 1


def _collection(path: str) -> str:
    return path.rpartition("/")[0]


def _matches_selectors(resource: Object, query: dict[str, str]) -> bool:
    """Supports only equality in label and field selectors."""
    labels = resource["metadata"].get("labels", {})
    wanted = [item.partition("=") for item in query.get("labelSelector", "").split(",") if item]
    names = [
        item.partition("=")[2] for item in query.get("fieldSelector", "").split(",") if item.startswith("metadata.name")
    ]
    return all(labels.get(key) == value.lstrip("=") for key, _, value in wanted) and all(
        resource["metadata"]["name"] == name.lstrip("=") for name in names
    )


def _merged(old: Object, new: Object) -> Object:
    """A JSON merge patch."""
    merged = dict(old)
    for key, value in new.items():
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = (
                _merged(old[key], value) if isinstance(value, dict) and isinstance(old.get(key), dict) else value
            )
    return merged


def _now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
