import errno
import pickle
import socket

import paramiko
import pytest
from paramiko.ssh_exception import NoValidConnectionsError

from tasks.base.run import call_with_retries
from tasks.errors import (
    AccessDenied,
    CommandFailed,
    CommandTimeout,
    EtcdFlowsError,
    HostError,
    HostUnreachable,
    InputError,
    MultipleErrors,
    TransientHostError,
)
from tasks.machines.ssh.errors import (
    ConnectionLost,
    ProcessTimedOut,
    SshTarget,
    classify_ssh_error,
    is_transient_host_error,
)
from tasks.machines.ssh.shell import SudoPasswordRequired, script_not_started_error
from tests.support.ssh.sshd import local_host

TARGET = SshTarget("etcd-02", "10.0.0.2:22", "ops", ("key /k", "password"))


def os_error(number: int) -> OSError:
    return OSError(number, "x")


CASES: list[tuple[BaseException, type[EtcdFlowsError], str]] = [
    (NoValidConnectionsError({("10.0.0.2", 22): os_error(errno.ECONNREFUSED)}), HostUnreachable, "connection refused"),
    (NoValidConnectionsError({("10.0.0.2", 22): os_error(errno.EHOSTUNREACH)}), HostUnreachable, "no route"),
    (os_error(errno.ENETUNREACH), HostUnreachable, "network cannot be reached"),
    (os_error(errno.ETIMEDOUT), HostUnreachable, "the connection timed out"),
    (TimeoutError("timed out"), HostUnreachable, "the connection timed out"),
    (ConnectionResetError(errno.ECONNRESET, "reset"), HostUnreachable, "reset"),
    (socket.gaierror(-2, "Name or service not known"), HostUnreachable, "Name or service not known"),
    (paramiko.SSHException("Error reading SSH protocol banner"), HostUnreachable, "sent no SSH banner"),
    (paramiko.SSHException("No existing session"), HostUnreachable, "the connection timed out"),
    (paramiko.SSHException("Key-exchange timed out waiting for key negotiation"), HostUnreachable, "key exchange"),
    (paramiko.AuthenticationException("Authentication timeout."), HostUnreachable, "during authentication"),
    (
        paramiko.AuthenticationException("Authentication failed: transport shut down or saw EOF"),
        HostUnreachable,
        "during authentication",
    ),
    (paramiko.AuthenticationException("Authentication failed."), AccessDenied, "tried key /k, password"),
    (paramiko.BadAuthenticationType("Bad type", ["publickey"]), AccessDenied, "offers publickey"),
    (paramiko.SSHException("No authentication methods available"), AccessDenied, "login as ops was refused"),
    (paramiko.ssh_exception.IncompatiblePeer("no acceptable ciphers"), AccessDenied, "no acceptable ciphers"),
    (
        paramiko.ChannelException(1, "Administratively prohibited"),
        TransientHostError,
        "the host refused a further session on the connection",
    ),
    (paramiko.SSHException("SSH session not active"), TransientHostError, "connection ended"),
    (ConnectionLost("x"), TransientHostError, "connection ended"),
    (EOFError(), TransientHostError, "connection ended"),
    (ProcessTimedOut(60), CommandTimeout, "within 60 s"),
    (RuntimeError("surprise"), HostError, "RuntimeError: surprise"),
]


@pytest.mark.parametrize(("error", "kind", "words"), CASES, ids=lambda value: str(value)[:40])
def test_each_connection_error_gets_its_type_and_names_the_endpoint(
    error: BaseException, kind: type[EtcdFlowsError], words: str
) -> None:
    classified = classify_ssh_error(error, TARGET)
    assert type(classified) is kind
    assert words in classified.message
    assert "10.0.0.2:22" in classified.message
    assert (classified.host, bool(classified.remedy), bool(classified.state)) == ("etcd-02", True, True)
    assert is_transient_host_error(classified) is (issubclass(kind, TransientHostError) and kind is not CommandTimeout)
    assert str(pickle.loads(pickle.dumps(classified))) == str(classified)  # noqa: S301 - made one line up


def test_the_error_states_whether_a_command_may_have_run() -> None:
    assert "may have run" in str(classify_ssh_error(EOFError(), TARGET, running=True).state)
    assert classify_ssh_error(EOFError(), TARGET).state == "nothing was run on the host"


def test_our_own_errors_are_returned_unchanged() -> None:
    own_error = InputError("x")
    assert classify_ssh_error(own_error, TARGET) is own_error


def test_multiple_errors_are_transient_only_if_all_are() -> None:
    passing, lasting = HostUnreachable("a"), AccessDenied("b")
    assert is_transient_host_error(MultipleErrors("x", [passing, passing]))
    assert not is_transient_host_error(MultipleErrors("x", [passing, lasting]))
    assert not is_transient_host_error(ValueError("bug"))


def test_transient_errors_are_retried_until_the_call_succeeds() -> None:
    calls: list[int] = []

    def flaky() -> str:
        calls.append(1)
        if len(calls) < 3:
            raise HostUnreachable("down")
        return "up"

    assert call_with_retries("connect", flaky, is_transient_host_error) == "up"
    assert len(calls) == 3


@pytest.mark.parametrize(
    ("error", "expected"), [(HostUnreachable("down"), 6), (AccessDenied("no"), 1), (KeyError(), 1)]
)
def test_retries_end_after_a_permanent_error_or_the_last_attempt(error: Exception, expected: int) -> None:
    calls: list[int] = []

    def failing() -> None:
        calls.append(1)
        raise error

    with pytest.raises(type(error)) as excinfo:
        call_with_retries("connect", failing, is_transient_host_error)
    assert excinfo.value is error
    assert len(calls) == expected


SUDO_ERRORS = [
    ("sudo: 1 incorrect password attempt", AccessDenied, "sudo_password"),
    ("sudo: no password was provided\nsudo: 1 incorrect password attempt", AccessDenied, "sudo_password"),
    ("sudo: Authentication failed, try again.", AccessDenied, "sudo_password"),
    ("ops is not in the sudoers file.  This incident will be reported.", AccessDenied, "/etc/sudoers.d"),
    ("Sorry, user ops is not allowed to execute '/bin/x' as root on h.", AccessDenied, "/etc/sudoers.d"),
    ("sudo: sorry, you must have a tty to run sudo", AccessDenied, "requiretty"),
    ("sudo: a password is required", SudoPasswordRequired, "ssh.sudo_password"),
    ("sudo: interactive authentication is required", SudoPasswordRequired, "ssh.sudo_password"),
    ("env: 'sudo': No such file or directory", AccessDenied, "install sudo"),
    ("env: sudo: No such file or directory", AccessDenied, "install sudo"),
    ("sudo: account validation failure, is your account locked?", AccessDenied, "chage"),
    ("sudo: unknown trouble", AccessDenied, "sudo -n true"),
]


@pytest.mark.parametrize(("stderr", "kind", "remedy"), SUDO_ERRORS)
def test_each_refusal_of_sudo_is_quoted_and_gets_its_remedy(
    stderr: str, kind: type[EtcdFlowsError], remedy: str
) -> None:
    classified = script_not_started_error(local_host(), 1, stderr + "\n", sudo=True, password=False)
    assert type(classified) is kind
    assert remedy in str(classified.remedy)
    assert stderr.splitlines()[0] in classified.message
    assert not is_transient_host_error(classified)


def test_an_incomplete_script_is_transient_and_a_missing_program_is_not() -> None:
    assert is_transient_host_error(script_not_started_error(local_host(), 97, "", sudo=False, password=False))
    assert (
        type(script_not_started_error(local_host(), 127, "sh: timeout: not found", sudo=False, password=False))
        is CommandFailed
    )
