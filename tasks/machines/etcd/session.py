"""The login with a password on one gRPC channel, and the token that etcd returns for it.

A login needs a quorum, and costs the cluster a password hash and a raft entry. So it is made only when etcd refuses a
request. That one rule covers the first request, a token that has expired or that a restarted member has forgotten,
changed roles, and authentication that is enabled or disabled during a run.
"""

from collections.abc import Callable
from typing import Any

import grpc

from tasks.base.config.hosts import ClientLogin
from tasks.base.messages import Command, Message
from tasks.errors import AccessDenied
from tasks.machines.etcd.errors import LoginTimedOut
from tasks.machines.etcd.rpc import import_etcd3, translate_grpc_errors

_rpc = import_etcd3().etcdrpc


class LoginSession:
    """Has the token for the requests to one member.

    Args:
        login: None if there is no password; etcd then takes the common name of the client certificate as the user.
        endpoint: The member's endpoint, for messages.
        timeout: Seconds for a login.

    Attributes:
        metadata: To be sent with each request; empty before the first login.
    """

    def __init__(
        self, channel: Any, login: ClientLogin | None, endpoint: str, host: str | None, timeout: float
    ) -> None:
        self._channel, self._login = channel, login
        self._endpoint, self._host, self._timeout = endpoint, host, timeout
        self.metadata: tuple[tuple[str, str], ...] = ()

    def send[T](self, request: Callable[[], T]) -> T:
        """Send a request. If etcd denies access, the request had no effect: log in, and send it once more."""
        try:
            return request()
        except AccessDenied:
            if not self.renew_token():
                raise
        return request()

    def renew_token(self) -> bool:
        """Log in; returns False if there is no password to do that with.

        Raises:
            InputError: The password can't be read.
            LoginFailed: etcd rejects it.
            LoginTimedOut: The member has no quorum.
        """
        if self._login is None:
            return False
        request = _rpc.AuthenticateRequest(name=self._login.user, password=self._login.read_password().reveal())
        with translate_grpc_errors("login", self._endpoint, self._host, self._timeout):
            try:
                token = _rpc.AuthStub(self._channel).Authenticate(request, self._timeout).token
            except grpc.RpcError as error:
                if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                    raise LoginTimedOut(
                        f"the login on {self._endpoint} timed out: etcd checks passwords only while it has a quorum",
                        host=self._host,
                        remedy=Message("run: ", Command("check-cluster")),
                    ) from error
                raise
        self.metadata = (("token", token),)
        return True
