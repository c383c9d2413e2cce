"""A webhook that receives notifications, and the script that saves its block."""

import http.server
import json
import threading
import time
from collections.abc import Callable
from typing import Any

SAVE_BLOCK = """
import sys
from prefect.blocks.notifications import CustomWebhookNotificationBlock
payload = {"subject": "{{subject}}", "body": "{{body}}"}
CustomWebhookNotificationBlock(name="on-call", url=sys.argv[1], json_data=payload).save("on-call")
"""


class Webhook:
    """An HTTP server on loopback that records the JSON bodies posted to it, unless it is down or refuses their text."""

    def __init__(self) -> None:
        self.bodies: list[dict[str, str]] = []
        self.arrival_times: list[float] = []  # Unix time of each body
        self.refused: list[dict[str, str]] = []
        self.is_down: Callable[[], bool] = lambda: False
        self.refused_word = "\0"
        webhook = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["content-length"])))
                if webhook.is_down():
                    webhook.refused.append(body)
                    self.send_response(503)
                elif webhook.refused_word in body.get("body", ""):
                    self.send_response(400)
                else:
                    webhook.arrival_times.append(time.time())
                    webhook.bodies.append(body)
                    self.send_response(200)
                self.end_headers()

            def log_message(self, format: str, *args: Any) -> None:
                pass

        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server.server_address[1]}/"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def wait_for(self, subjects: set[str]) -> dict[str, str]:
        """Wait until messages with all these subjects have arrived; return the bodies by subject."""
        until = time.monotonic() + 120
        while not subjects <= {message["subject"] for message in self.bodies}:
            assert time.monotonic() < until, self.bodies
            time.sleep(0.2)
        return {message["subject"]: message["body"] for message in self.bodies}
