"""The errors for the statuses of gRPC."""

import pytest
from grpc import StatusCode

from tasks.errors import EtcdFlowsError, HostUnreachable, PkiError, TransientHostError
from tasks.machines.etcd.rpc import error_from_grpc_status

NOT_FOUND = "errors resolving {0}: [field:hostname lookup error:address lookup failed for {0}: Domain name not found]"
NOT_CONNECTED = "failed to connect to all addresses; last error: UNAVAILABLE: unix:/tmp/tmp938ssl5m/c:1: "


@pytest.mark.parametrize(
    ("endpoint", "details", "error_type"),
    [
        ("https://etcd-TLS-1:2379", NOT_FOUND.format("etcd-tls-1:2379"), HostUnreachable),
        ("https://etcdserver:2379", NOT_FOUND.format("etcdserver:2379"), HostUnreachable),
        ("https://etcdserver:2379", "etcdserver: no leader", TransientHostError),
        ("unix:/tmp/tmp938ssl5m/c:1", f"{NOT_CONNECTED}recvmsg:Connection reset by peer (104)", HostUnreachable),
        ("https://etcd-tls-1:2379", f"{NOT_CONNECTED}Tls handshake failed", PkiError),
    ],
)
def test_the_cause_decides_the_error_and_not_the_address(
    endpoint: str, details: str, error_type: type[EtcdFlowsError]
) -> None:
    assert type(error_from_grpc_status("status", endpoint, None, 5, StatusCode.UNAVAILABLE, details)) is error_type
