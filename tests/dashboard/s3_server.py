"""A minimal S3 server on loopback that keeps its objects in memory and checks no signatures."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

OBJECTS: dict[str, bytes] = {}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def key(self) -> str:
        return unquote(urlsplit(self.path).path).removeprefix("/objects/")

    def reply(self, status: int, body: bytes = b"") -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        if not self.key():
            self.reply(200, self.listing().encode())
        elif (content := OBJECTS.get(self.key())) is not None:
            self.reply(200, content)  # HTTP allows a server to ignore `Range`
        else:
            self.reply(404, b"<Error><Code>NoSuchKey</Code></Error>")

    def do_PUT(self) -> None:
        content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if "If-None-Match" in self.headers and self.key() in OBJECTS:
            self.reply(412)
        else:
            OBJECTS[self.key()] = content
            self.reply(200)

    def do_DELETE(self) -> None:
        OBJECTS.pop(self.key(), None)
        self.reply(204)

    def listing(self) -> str:
        query = parse_qs(urlsplit(self.path).query)
        prefix, after = (query.get(name, [""])[0] for name in ("prefix", "start-after"))
        entries = "".join(
            f"<Contents><Key>{key}</Key><Size>{len(content)}</Size></Contents>"
            for key, content in sorted(OBJECTS.copy().items())
            if key.startswith(prefix) and key > after
        )
        return f"<ListBucketResult><IsTruncated>false</IsTruncated>{entries}</ListBucketResult>"


def start_s3_server() -> str:
    """Serves until the process ends, and returns the text of a bucket file."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return (
        f'endpoint = "http://127.0.0.1:{server.server_port}"\nregion = "test"\nbucket = "objects"\nprefix = "test"\n'
        'access_key_id = "test"\nsecret_access_key = "test"\n'
    )
