"""Kubernetes' API with the objects of a JSON list, the argument, for helm's `lookup`. Prints its port."""

import http.server
import json
import sys

OBJECTS = json.loads(sys.argv[1])
# By the paths of their APIs, the kinds that the chart looks up.
KINDS = {"/api/v1": ["PersistentVolumeClaim", "Secret"], "/apis/apps/v1": ["StatefulSet"]}
APPS = {"groupVersion": "apps/v1", "version": "v1"}


def resources(path: str) -> dict:
    """The list of kinds below a path."""
    listed = [
        {"name": f"{kind.lower()}s", "singularName": kind.lower(), "kind": kind}
        | {"namespaced": True, "verbs": ["get"]}
        for kind in KINDS[path]
    ]
    version = path.removeprefix("/apis/").removeprefix("/api/")
    return {"kind": "APIResourceList", "groupVersion": version, "resources": listed}


def object_path(item: dict) -> str:
    """The path of an object."""
    api = next(path for path, kinds in KINDS.items() if item["kind"] in kinds)
    metadata = item["metadata"]
    return f"{api}/namespaces/{metadata['namespace']}/{item['kind'].lower()}s/{metadata['name']}"


RESPONSES = {
    "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
    "/api": {"kind": "APIVersions", "versions": ["v1"]},
    "/apis": {"kind": "APIGroupList", "groups": [{"name": "apps", "versions": [APPS]}]},
} | {object_path(item): item for item in OBJECTS} | {path: resources(path) for path in KINDS}
ABSENT = {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        response = RESPONSES.get(self.path.split("?")[0])
        self.send_response(200 if response else 404)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(response or ABSENT).encode())

    def log_message(self, *arguments: object) -> None:
        pass


server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
server.serve_forever()
