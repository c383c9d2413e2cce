"""A web proxy is for downloads and stores. Members and our own Prefect server are reached directly."""

import os
from urllib.parse import urlsplit

#: The variables from which Go, gRPC, curl and Python take a proxy.
PROXY_VARIABLES = (
    *("http_proxy", "https_proxy", "all_proxy", "grpc_proxy"),
    *("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"),
)
#: A line of a unit. systemd applies it last, so it also removes what ``DefaultEnvironment`` has set (systemd.exec(5)).
UNSET_PROXY_SETTING = f"UnsetEnvironment={' '.join(PROXY_VARIABLES)}"


def exempt_from_proxy(url: str) -> None:
    """Add a server to ``no_proxy``, for this process and those that it starts.

    That is the only way to reach all of Prefect's clients. Unlike Go, Python makes no exception for loopback.
    """
    if not any(os.environ.get(name) for name in PROXY_VARIABLES):
        return
    parts = urlsplit(url)
    host = parts.hostname or ""
    server = host if ":" in host else parts.netloc.rpartition("@")[2]  # httpx accepts no port after an IPv6 address
    listed = os.environ.get("no_proxy", os.environ.get("NO_PROXY", ""))
    if not {server, "*"} & {*listed.split(",")}:
        name = "no_proxy" if "no_proxy" in os.environ else "NO_PROXY"
        os.environ[name] = f"{listed},{server}" if listed else server
