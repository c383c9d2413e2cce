"""Services with node ports and cluster IPs, and whether an API server still gives these values to others."""

from collections.abc import Iterator
from typing import Any

from tests.support.kubernetes.apiserver import ApiServer
from tests.support.kubernetes.workloads import Manifest, make_manifest

#: The specs of all kinds of Services, without their ports.
SERVICE_SPECS: dict[str, dict[str, Any]] = {
    "internal": {},
    "headless": {"clusterIP": "None"},
    "alias": {"type": "ExternalName", "externalName": "db.example.com"},
    "node-port": {"type": "NodePort"},
    "dual-stack": {"type": "NodePort", "ipFamilyPolicy": "RequireDualStack"},
    "balancer": {"type": "LoadBalancer", "externalTrafficPolicy": "Local"},  # has a port for health checks
}


def make_service(name: str, **spec: Any) -> Manifest:
    """Return a Service; by default, it has a port for TCP and one for UDP."""
    ports = [{"name": "tcp", "port": 53}, {"name": "udp", "port": 53, "protocol": "UDP"}]
    return make_manifest("v1", "Service", name, spec={"selector": {"app": name}, "ports": ports, **spec})


def create_service(api: ApiServer, namespace: str, name: str, **spec: Any) -> Manifest:
    """Create a Service, and return it with its allocated values."""
    response = api.client.post(f"/api/v1/namespaces/{namespace}/services", json=make_service(name, **spec))
    assert response.is_success, response.text
    return dict(response.json())


def iter_rival_specs(service: Manifest) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each allocated value of a Service, with the spec of another Service that asks for only this value."""
    spec = service["spec"]
    for port in sorted({port.get("nodePort", 0) for port in spec["ports"]} | {spec.get("healthCheckNodePort", 0)}):
        if port:
            yield str(port), {"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]}
    for address, family in zip(spec.get("clusterIPs", ()), spec.get("ipFamilies", ()), strict=False):
        if address != "None":
            yield address, {"clusterIP": address, "ipFamilies": [family]}


def list_available_values(api: ApiServer, service: Manifest) -> list[str]:
    """Return the values of a Service that the API server gives to a new one, which is then deleted."""
    path, values = "/api/v1/namespaces/default/services", []
    for value, spec in iter_rival_specs(service):
        response = api.client.post(path, json=make_service("probe", **spec))
        if response.is_success:
            values.append(value)
            api.client.delete(f"{path}/probe").raise_for_status()
        else:
            assert "already allocated" in response.text
    return values
