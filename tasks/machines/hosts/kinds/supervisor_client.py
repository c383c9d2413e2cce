"""The ``supervisorctl`` commands that our scripts call most, for a quarter of its CPU time.

A program, not a module to import: ``python -I -S supervisor_client.py -c CONFIGURATION COMMAND [PROGRAM]``. It has the
output and exit codes of ``supervisorctl``, but sends requests to supervisord's socket without importing ``supervisor``,
which takes 0.2 CPU-seconds per call. All other commands are passed on to ``supervisorctl``.
"""

import os
import socket
import sys

_REQUEST = "<?xml version='1.0'?><methodCall><methodName>supervisor.{}</methodName><params>{}</params></methodCall>"
_PARAMETER = "<param><value><string>{}</string></value></param>"
#: Faults of supervisord's API (supervisor/xmlrpc.py), with the messages of ``supervisorctl``.
_FAULTS = {
    "10": "no such process",
    "40": "abnormal termination",
    "50": "spawn error",
    "60": "already started",
    "70": "not running",
}
#: Faults that mean that the program is already started or stopped.
_HARMLESS_FAULTS = ("60", "70")
#: Exit codes of ``supervisorctl``, as for init scripts: program is not running; state unknown or no supervisord.
_NOT_RUNNING, _UNKNOWN = 3, 4


def _call_method(path: str, method: str, program: str = "") -> str:
    """Call a method; returns the XML of the response."""
    parameters = _PARAMETER.format(program) if program else ""
    body = _REQUEST.format(method, parameters).encode()
    head = f"POST /RPC2 HTTP/1.0\r\nContent-Type: text/xml\r\nContent-Length: {len(body)}\r\n\r\n"
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(path)
        connection.sendall(head.encode() + body)
        response = b""
        while part := connection.recv(1 << 16):
            response += part
    return response.decode()


def _extract_value(response: str, name: str = "") -> str:
    """A member of the struct in the response; without a name, the response's only value."""
    element = response.partition(f"<name>{name}</name>" if name else "<param>")[2].partition("<value>")[2]
    return element.partition(">")[2].partition("<")[0]


def _run_command(path: str, command: str, program: str) -> tuple[str, int]:
    """Run a command; returns the output of ``supervisorctl`` and its exit code."""
    if not program:
        return _extract_value(_call_method(path, "getPID")), 0
    if command in ("start", "stop"):
        response = _call_method(path, f"{command}Process", program)
        if "<fault>" not in response:
            return f"{program}: {'started' if command == 'start' else 'stopped'}", 0
        code = _extract_value(response, "faultCode")
        message = _FAULTS.get(code) or _extract_value(response, "faultString")
        return f"{program}: ERROR ({message})", 0 if code in _HARMLESS_FAULTS else 1
    response = _call_method(path, "getProcessInfo", program)
    if "<fault>" in response:
        return f"{program}: ERROR ({_FAULTS['10']})", _UNKNOWN
    state = _extract_value(response, "statename")
    text = (
        _extract_value(response, "pid")
        if command == "pid"
        else f"{program} {state} {_extract_value(response, 'description')}"
    )
    return text, 0 if state == "RUNNING" else _NOT_RUNNING


def main() -> int:
    """Run one command; returns the exit code."""
    _, _, configuration, command, *programs = sys.argv
    with open(configuration, encoding="utf-8") as lines:  # noqa: PTH123 - importing pathlib takes longer than the rest
        path = next(line.partition("unix://")[2].strip() for line in lines if line.startswith("serverurl=unix://"))
    if command not in ("pid", "start", "status", "stop"):
        program = os.path.join(os.path.dirname(sys.executable), "supervisorctl")  # noqa: PTH118, PTH120
        os.execv(program, [program, *sys.argv[1:]])  # noqa: S606
    try:
        text, code = _run_command(path, command, *(programs or [""]))
    except OSError as error:
        text, code = f"unix://{path} {error.strerror}", _UNKNOWN
    sys.stdout.write(f"{text}\n")
    return code


if __name__ == "__main__":
    sys.exit(main())
