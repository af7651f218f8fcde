"""A minimal custom metrics API for the autoscaler of the scenario `farm`.

It stands in for Prometheus and its adapter: a request for a pod's metric reads that pod's /metrics.

Usage: custom_metrics.py HOST PORT CERTIFICATE KEY
"""

import datetime
import http.server
import json
import re
import ssl
import subprocess
import sys
import urllib.parse
import urllib.request

API = "custom.metrics.k8s.io/v1beta2"
POD_METRIC = re.compile(f"/apis/{API}/namespaces/([^/]+)/pods/([^/]+)/([^/]+)")


def read_metric(namespace: str, pod: str, name: str, selector: str) -> str | None:
    """The value of the series with the label in `selector`, which is LABEL=VALUE."""
    command = ["kubectl", "-n", namespace, "get", "pod", pod, "-o", "jsonpath={.status.podIP}"]
    address = subprocess.check_output(command, text=True, timeout=30)
    with urllib.request.urlopen(f"http://{address}:9980/metrics", timeout=30) as page:
        lines = page.read().decode().splitlines()
    label, _, value = selector.partition("=")
    series = f'{name}{{{label}="{value}"}} '
    return next((line.removeprefix(series) for line in lines if line.startswith(series)), None)


def respond(path: str, query: dict[str, str]) -> dict[str, object] | None:
    if path == f"/apis/{API}":
        return {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": API, "resources": [
            {"name": "pods/ringforge_pool_demand", "singularName": "", "namespaced": True,
             "kind": "MetricValueList", "verbs": ["get"]}]}
    match = POD_METRIC.fullmatch(path)
    if match is None:
        return None
    namespace, pod, name = match.groups()
    value = read_metric(namespace, pod, name, query.get("metricLabelSelector", ""))
    if value is None:
        return None
    now = datetime.datetime.now(datetime.timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
    return {"kind": "MetricValueList", "apiVersion": API, "metadata": {}, "items": [
        {"describedObject": {"kind": "Pod", "namespace": namespace, "name": pod},
         "metric": {"name": name}, "timestamp": now, "value": value}]}


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        url = urllib.parse.urlsplit(self.path)
        response = respond(url.path, dict(urllib.parse.parse_qsl(url.query)))
        if response is None:
            self.send_error(404)
            return
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(response).encode())


def main(host: str, port: str, certificate: str, key: str) -> None:
    server = http.server.ThreadingHTTPServer((host, int(port)), Handler)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    server.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
