"""Requests for keys that any member can answer: if one does not respond, the next one is asked."""

from collections.abc import Callable, Sequence

from tasks.base.polling import poll_for
from tasks.errors import TransientHostError
lazy from tasks.machines.etcd.client import EtcdClient
lazy from tasks.machines.etcd.rpc import KeyPage, KeyValue

#: Seconds for which a request is retried, on one member after the other: an election takes a few seconds.
REQUEST_RETRY_SECONDS = 30.0


class MemberClients:
    """Clients of the members; the first one is the best to read from.

    Args:
        retry_seconds: Seconds for which a request is retried.
    """

    def __init__(
        self, clients: list[EtcdClient], cluster_id: str, retry_seconds: float = REQUEST_RETRY_SECONDS
    ) -> None:
        self._clients = clients
        self.cluster_id = cluster_id
        self._retry_seconds = retry_seconds

    def call_with_failover[T](self, request: Callable[[EtcdClient], T]) -> T:
        """Send a request to one member; if it does not respond, to the next one.

        The request may therefore run twice, or succeed without a response: it has to be safe to repeat.

        Raises:
            TransientHostError: No member responded in time.
            HostError: A member refused the request.
        """
        for attempt in poll_for(self._retry_seconds, interval=0.2):
            if attempt > 0:
                self._clients.append(self._clients.pop(0))
            try:
                return request(self._clients[0])
            except TransientHostError as error:
                last_error = error
        raise last_error

    def get(self, key: bytes) -> bytes | None:
        """The value of a key; None if the key does not exist."""
        item = self.call_with_failover(lambda client: client.get(key))
        return item.value if item else None

    def page(self, start: bytes, end: bytes | None, limit: int, revision: int, keys_only: bool = False) -> KeyPage:
        """See :meth:`tasks.machines.etcd.client.EtcdClient.page`."""
        return self.call_with_failover(lambda client: client.page(start, end, limit, revision, keys_only))

    def read(self, keys: Sequence[bytes], keys_only: bool = False, *, revision: int = 0) -> tuple[KeyValue | None, ...]:
        """See :meth:`tasks.machines.etcd.client.EtcdClient.read`."""
        return self.call_with_failover(lambda client: client.read(keys, keys_only, revision=revision))
