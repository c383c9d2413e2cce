"""Values that benchmarks fill etcd with."""

import json
import os

from tests.support.bench.measure import MEASURING


def random_value(_number: int) -> bytes:
    """Return 1 MiB of incompressible bytes."""
    return os.urandom(1 << 20)


def json_value(number: int) -> bytes:
    """Return about 32 KiB of JSON objects like those of a Kubernetes API server."""
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "", "namespace": f"team-{number % 40}", "labels": {"app": f"service-{number % 300}"}},
        "spec": {"containers": [{"name": "main", "image": "registry.example.com/app:1.2.3", "args": ["--serve"] * 8}]},
        "status": {"phase": "Running", "conditions": [{"type": t, "status": "True"} for t in ("Ready", "Scheduled")]},
    }
    items = []
    for index in range(60):
        pod["metadata"]["name"] = f"service-{number}-{index}"  # type: ignore[index]
        pod["metadata"]["uid"] = os.urandom(16).hex()  # type: ignore[index]
        items.append(json.dumps(pod))
    return "\n".join(items).encode()


def mixed_value(number: int) -> bytes:
    """Return about 35 KiB that compress 8:1, like the data of a real Kubernetes cluster."""
    value = json_value(number)
    return value + os.urandom(len(value) // 11)


#: The function that generates values, by the kind of data.
DATA_KINDS = {"Kubernetes-like": json_value} | ({"incompressible": random_value} if MEASURING else {})
