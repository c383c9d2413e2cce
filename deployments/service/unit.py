"""The service's unit: ``serve``, or only a worker if the machine has the address of another Prefect server."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from deployments.service.layout import (
    CLUSTERS_DIR,
    CURRENT_PROGRAM,
    INSTALLED_COMMAND,
    SECRETS_FILE,
    SERVICE_HOME,
    WORKER_FILE,
)
from deployments.service.system import ServiceStep, run_system_program, write_root_file
from tasks.base.local.durable import remove_durably
from tasks.base.local.service_account import ACCOUNT_NAME
from tasks.errors import EtcdFlowsError

_UNITS_DIR = Path("/etc/systemd/system")
_HEADER = "# Written by etcd-flows, whose next installation overwrites it. Make your changes with `systemctl edit`."
#: The programs of a service that was installed by hand.
_MANUAL_PROGRAMS = re.compile(r"/opt/etcd-flows(-\d+)?/bin/")
_WORKER_COMMAND = f"{CURRENT_PROGRAM}/bin/prefect worker start --pool etcd-flows --type process --name %H"

_SERVE_SETTINGS = f"""\
# Counts as started once it serves: after 20 seconds, or a minute at the first start on a slow machine.
Type=notify
TimeoutStartSec=300
ExecStart={INSTALLED_COMMAND} serve
# Only serve gets the stop signal. It gives its runs 30 seconds to end, then its worker and its server 40 each.
TimeoutStopSec=120
"""

_STOP_RUNS = """\
# A worker that stops kills its runs. So they get the stop signal first, and 30 seconds to end and to report that.
ExecStop=-/usr/bin/timeout 31 /bin/sh -c 'for run in $$(cat /proc/${MAINPID}/task/*/children); do \
(kill $$run; tail --pid=$$run -f /dev/null; sleep 1) & done; wait'
"""

_WORKER_SETTINGS = f"""\
# PREFECT_API_URL and PREFECT_API_AUTH_STRING; owned by root, mode 0600.
EnvironmentFile={WORKER_FILE}
# Without the server, a worker gives up and ends its runs: by default after 20 minutes, with this after an hour.
Environment=PREFECT_CLIENT_MAX_RETRIES=7
# Prefect lists all time zones for each schedule that it reads: 15 times as fast from Python's package tzdata.
Environment=PYTHONTZPATH=
# Python would also send requests for a server on loopback to a web proxy.
ExecStart=/usr/bin/env no_proxy=127.0.0.1,localhost,${{no_proxy}},${{NO_PROXY}} {_WORKER_COMMAND}
{_STOP_RUNS}TimeoutStopSec=60
"""

_REMOVE_BYTE_ORDER_MARKS = (
    rf'for file in $$(/bin/grep -ls "^\xef\xbb\xbf" {SECRETS_FILE} {WORKER_FILE}); do '
    r'/bin/sed -i --follow-symlinks "s/^\xef\xbb\xbf//" $$file && /bin/sync $$file; done'
)

_TEMPLATE = f"""\
{_HEADER}
[Unit]
Description=etcd-flows: {{description}}
Wants=network-online.target
After=network-online.target time-sync.target

[Service]
User={ACCOUNT_NAME}
StateDirectory={SERVICE_HOME.name}
StateDirectoryMode=0700
Environment=HOME={SERVICE_HOME}
Environment=ETCD_FLOWS_CLUSTERS={CLUSTERS_DIR}
# Secrets that cluster files name as env:NAME. Only root can write them, and each run reads them anew.
EnvironmentFile=-{SECRETS_FILE}
# systemd drops a variable that follows a byte order mark, which some editors write.
ExecStartPre=-+/bin/sh -c '{_REMOVE_BYTE_ORDER_MARKS}'
WorkingDirectory={SERVICE_HOME}
{{settings}}KillMode=mixed
# If the kernel kills one run for lack of memory, the others continue. By default, systemd would stop them all.
OOMPolicy=continue
Restart=on-failure
RestartSec=10
UMask=0077
# It needs only its own files, the network, and programs that run as its own user.
NoNewPrivileges=yes
CapabilityBoundingSet=
PrivateTmp=yes
PrivateDevices=yes
ProtectSystem=full
ProtectHome=yes
ProtectClock=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectControlGroups=yes
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service

[Install]
WantedBy=multi-user.target
"""


@dataclass(frozen=True)
class ServiceUnit:
    """One of the two units."""

    name: str
    text: str

    @property
    def file(self) -> Path:
        """Its unit file."""
        return _UNITS_DIR / f"{self.name}.service"

    @property
    def drop_ins(self) -> list[Path]:
        """The operator's changes to it."""
        return sorted(Path(f"{self.file}.d").glob("*.conf"))

    @property
    def is_running(self) -> bool:
        """Whether it runs, or is about to."""
        return self._query("is-active") not in ("inactive", "failed")

    @property
    def is_ready(self) -> bool:
        """Whether it has started, and also starts at boot."""
        return (self._query("is-active"), self._query("is-enabled")) == ("active", "enabled")

    @property
    def sees_homes(self) -> bool:
        """Whether the operator has let it see the users' homes."""
        texts = (file.read_text() for file in (self.file, *self.drop_ins) if file.exists())
        return any(re.search(r"^ProtectHome=(?!yes$)", text, re.MULTILINE) for text in texts)

    def _query(self, verb: str) -> str:
        return run_system_program("systemctl", verb, self.name, check=False).strip()

    def stop(self) -> None:
        """Stop it, and wait until its runs have ended."""
        run_system_program("systemctl", "stop", self.name)

    def start(self) -> None:
        """Start it, now and at each boot, and wait until it is ready.

        Raises:
            EtcdFlowsError: It has failed; the message has the end of its log.
        """
        run_system_program("systemctl", "daemon-reload")
        run_system_program("systemctl", "enable", self.name)
        run_system_program("sync", "--file-system", _UNITS_DIR)  # systemctl does not
        try:
            run_system_program("systemctl", "start", self.name)
        except EtcdFlowsError as error:
            log = run_system_program("journalctl", f"_SYSTEMD_UNIT={self.file.name}", "-n4", "-ocat", check=False)
            raise EtcdFlowsError(
                f"{self.name} did not start: {log}", remedy=f"see `journalctl -u {self.name}`"
            ) from error

    def remove(self) -> None:
        """Stop it, and remove its file. The operator's drop-ins stay."""
        run_system_program("systemctl", "disable", "--now", self.name)
        remove_durably(self.file)
        run_system_program("systemctl", "daemon-reload")


SERVE_UNIT = ServiceUnit(
    "etcd-flows-serve", _TEMPLATE.format(description="UI, API, schedules and worker", settings=_SERVE_SETTINGS)
)
WORKER_UNIT = ServiceUnit("etcd-flows-worker", _TEMPLATE.format(description="worker", settings=_WORKER_SETTINGS))
UNITS = (SERVE_UNIT, WORKER_UNIT)


def choose_unit() -> ServiceUnit:
    """Return the unit that this machine needs."""
    return WORKER_UNIT if WORKER_FILE.exists() else SERVE_UNIT


def plan_unit(unit: ServiceUnit) -> Iterator[ServiceStep]:
    """Write the unit, and remove the other one. What the operator has set in a unit of their own is kept."""
    yield from plan_unit_removal(*(other for other in UNITS if other != unit))
    current_text = unit.file.read_text() if unit.file.exists() else ""
    if current_text and not current_text.startswith(_HEADER) and (drop_in := extract_own_settings(current_text, unit)):
        file = Path(f"{unit.file}.d/00-previous-unit.conf")
        yield ServiceStep(f"keep your settings of the unit in {file}", partial(write_root_file, file, drop_in.encode()))
    for file in unit.drop_ins:
        if (text := _use_current_program(file.read_text())) != file.read_text():
            write = partial(write_root_file, file, text.encode(), file.stat().st_mode & 0o777)
            yield ServiceStep(f"make {file} start the new program", write)
    if current_text != unit.text:
        yield ServiceStep(f"write {unit.file}", partial(write_root_file, unit.file, unit.text.encode()))


def plan_unit_removal(*units: ServiceUnit) -> Iterator[ServiceStep]:
    """Stop and remove those of these units that exist."""
    for unit in units:
        if unit.file.exists():
            yield ServiceStep(f"stop {unit.name}, and remove {unit.file}", unit.remove)


def extract_own_settings(manual_text: str, unit: ServiceUnit) -> str:
    """Return a drop-in with the settings of a unit that was installed by hand which ours lacks; empty if none. Pure."""
    own_lines = {*unit.text.splitlines(), f"ExecStart={_WORKER_COMMAND}"}
    sections, section = dict[str, list[str]](), ""
    for line in map(str.strip, _use_current_program(manual_text).replace("\\\n", " ").splitlines()):
        if line.startswith("["):
            section = line
        elif line and not line.startswith(("#", ";", "Description=")) and line not in own_lines:
            sections.setdefault(section, []).extend(("ExecStart=", line) if line.startswith("ExecStart=") else (line,))
    return "".join(f"{line}\n" for section, lines in sections.items() for line in (section, *lines))


def _use_current_program(text: str) -> str:
    return _MANUAL_PROGRAMS.sub(f"{CURRENT_PROGRAM}/bin/", text)
