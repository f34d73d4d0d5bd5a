"""Stands in for livenessprobe: answers kubelet's HTTP probe with the result of the driver's Probe call."""

from http.server import BaseHTTPRequestHandler, HTTPServer

from .driver import Driver

PORT = 9808


def serve_probes(driver: Driver) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if driver.call("Identity/Probe", {}).get("ready", True) else 500)
            self.end_headers()

    HTTPServer(("", PORT), Handler).serve_forever()
