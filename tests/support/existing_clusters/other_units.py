"""Clusters whose members other tools run as systemd units: each with its own files, settings and certificates."""

import posixpath
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from tests.lab.hosts import LabHost
from tests.support.existing_clusters import etcdadm


@dataclass(frozen=True)
class Layout:
    """The files that a tool installs.

    Their texts have the placeholders ``{name}`` and ``{address}`` for the host, ``{member}`` for its member's name, and
    ``{initial}`` for the initial cluster. ``{state}`` is ``new`` for the first start, and ``existing`` afterwards.

    Args:
        certificates: The file names below ``pki``, by etcdadm's name for each; keys end with ``-key.pem``.
        files: Content by path; the first is the unit.
        key_group: If set, the keys belong to root and this group, which only the unit gives to the user.
        client_scheme: That of the client URLs in ``files``; ``peer_scheme`` likewise.
        member_name: With the host's ``{name}`` or ``{number}``.
        is_self_signed: Whether the members make their own certificates.
    """

    pki: str
    certificates: Mapping[str, str]
    programs: str
    data: str
    files: Mapping[str, str]
    user: str = "root"
    key_group: str = ""
    client_scheme: str = "https"
    peer_scheme: str = "https"
    client_port: int = 2379
    peer_port: int = 2380
    member_name: str = "{name}"
    is_self_signed: bool = False

    def name_member(self, host: LabHost) -> str:
        """Return the name of a host's member, which is also its name in the cluster file that ``init`` writes."""
        return self.member_name.format(name=host.name, number=host.number)

    @property
    def unit(self) -> str:
        """Name of the unit."""
        return posixpath.basename(next(iter(self.files)))

    @property
    def etcdctl_command(self) -> str:
        """The etcdctl command on a host, for its own member."""
        if self.client_scheme == "http":
            return f"{self.programs}/etcdctl --endpoints=http://{{address}}:2379"
        if self.is_self_signed:
            return f"{self.programs}/etcdctl --endpoints=https://{{address}}:2379 --insecure-skip-tls-verify"
        client = f"{self.pki}/{self.certificates['etcdctl-etcd-client']}"
        login = f"--cacert={self.pki}/ca.pem --cert={client}.pem --key={client}-key.pem"
        return f"{self.programs}/etcdctl --endpoints=https://{{address}}:{self.client_port} {login}"

    @property
    def setup(self) -> tuple[str, ...]:
        """Paths of everything that the tool has written."""
        return (self.pki, self.programs, *self.files)


#: Debian's package etcd-server 3.5.16-4 (trixie), configured by hand. It enables no metrics.
DEBIAN = Layout(
    pki="/etc/ssl/etcd",
    certificates={"server": "server", "peer": "peer", "etcdctl-etcd-client": "client"},
    programs="/usr/bin",
    data="/var/lib/etcd/default",
    user="etcd",
    files={
        "/lib/systemd/system/etcd.service": """[Unit]
Description=etcd - highly-available key value store
After=network.target
Wants=network-online.target

[Service]
Environment=DAEMON_ARGS=
Environment=ETCD_NAME=%H
Environment=ETCD_DATA_DIR=/var/lib/etcd/default
EnvironmentFile=-/etc/default/%p
Type=notify
User=etcd
PermissionsStartOnly=true
ExecStart=/usr/bin/etcd $DAEMON_ARGS
Restart=on-abnormal
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target
Alias=etcd2.service
""",
        "/etc/default/etcd": """## etcd(1) daemon options
ETCD_LISTEN_PEER_URLS="https://{address}:2380"
ETCD_LISTEN_CLIENT_URLS="https://{address}:2379,https://127.0.0.1:2379"
ETCD_INITIAL_ADVERTISE_PEER_URLS="https://{address}:2380"
ETCD_ADVERTISE_CLIENT_URLS="https://{address}:2379"
ETCD_INITIAL_CLUSTER="{initial}"
ETCD_INITIAL_CLUSTER_TOKEN="by-hand"
ETCD_CERT_FILE=/etc/ssl/etcd/server.pem
ETCD_KEY_FILE=/etc/ssl/etcd/server-key.pem
ETCD_TRUSTED_CA_FILE=/etc/ssl/etcd/ca.pem
ETCD_CLIENT_CERT_AUTH=true
ETCD_PEER_CERT_FILE=/etc/ssl/etcd/peer.pem
ETCD_PEER_KEY_FILE=/etc/ssl/etcd/peer-key.pem
ETCD_PEER_TRUSTED_CA_FILE=/etc/ssl/etcd/ca.pem
DAEMON_ARGS="--peer-client-cert-auth --snapshot-count 5000"
""",
    },
)

#: Kubespray with `etcd_deployment_type: host`. One certificate is for clients and peers.
KUBESPRAY = Layout(
    pki="/etc/ssl/etcd/ssl",
    certificates={"server": "member-{name}", "etcdctl-etcd-client": "admin-{name}"},
    programs="/usr/local/bin",
    data="/var/lib/etcd",
    member_name="etcd{number}",
    files={
        "/etc/systemd/system/etcd.service": """[Unit]
Description=etcd
After=network.target

[Service]
Type=notify
User=root
EnvironmentFile=/etc/etcd.env
ExecStart=/usr/local/bin/etcd
NotifyAccess=all
Restart=always
RestartSec=10s
LimitNOFILE=40000

[Install]
WantedBy=multi-user.target
""",
        "/etc/etcd.env": """ETCD_DATA_DIR=/var/lib/etcd
ETCD_ADVERTISE_CLIENT_URLS=https://{address}:2379
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://{address}:2380
ETCD_INITIAL_CLUSTER_STATE={state}

ETCD_METRICS=basic
ETCD_LISTEN_CLIENT_URLS=https://{address}:2379,https://127.0.0.1:2379
ETCD_ELECTION_TIMEOUT=5000
ETCD_HEARTBEAT_INTERVAL=250
ETCD_INITIAL_CLUSTER_TOKEN=k8s_etcd
ETCD_LISTEN_PEER_URLS=https://{address}:2380
ETCD_NAME={member}
ETCD_INITIAL_CLUSTER={initial}
ETCD_AUTO_COMPACTION_RETENTION=8

# TLS settings
ETCD_TRUSTED_CA_FILE=/etc/ssl/etcd/ssl/ca.pem
ETCD_CERT_FILE=/etc/ssl/etcd/ssl/member-{name}.pem
ETCD_KEY_FILE=/etc/ssl/etcd/ssl/member-{name}-key.pem
ETCD_CLIENT_CERT_AUTH=true

ETCD_PEER_TRUSTED_CA_FILE=/etc/ssl/etcd/ssl/ca.pem
ETCD_PEER_CERT_FILE=/etc/ssl/etcd/ssl/member-{name}.pem
ETCD_PEER_KEY_FILE=/etc/ssl/etcd/ssl/member-{name}-key.pem
ETCD_PEER_CLIENT_CERT_AUTH=True
""",
    },
)

_EVENTS_SETTINGS = KUBESPRAY.files["/etc/etcd.env"].replace(":2379", ":2383").replace(":2380", ":2382")
#: The second cluster on the same hosts, with kubespray's `etcd_events_cluster_enabled`; here with files of its own.
KUBESPRAY_EVENTS = replace(
    KUBESPRAY,
    pki="/etc/ssl/etcd-events/ssl",
    programs="/opt/events",
    data="/var/lib/etcd-events",
    client_port=2383,
    peer_port=2382,
    member_name="etcd{number}-events",
    files={
        "/etc/systemd/system/etcd-events.service": KUBESPRAY.files["/etc/systemd/system/etcd.service"]
        .replace("etcd.env", "etcd-events.env")
        .replace("/usr/local/bin", "/opt/events"),
        "/etc/etcd-events.env": _EVENTS_SETTINGS.replace("/lib/etcd", "/lib/etcd-events").replace(
            "/ssl/etcd/", "/ssl/etcd-events/"
        ),
    },
)

#: A hand-written setup: a unit with another name, and a configuration file.
BY_HAND = Layout(
    pki="/srv/tls",
    certificates={"server": "db", "peer": "db-peer", "etcdctl-etcd-client": "client"},
    programs="/srv/bin",
    data="/srv/data",
    user="etcd",
    files={
        "/etc/systemd/system/db.service": """[Service]
Type=notify
User=etcd
ExecStart=/srv/bin/etcd --config-file /srv/db.yml
Restart=always

[Install]
WantedBy=multi-user.target
""",
        "/srv/db.yml": """name: {name}
data-dir: /srv/data
listen-client-urls: https://{address}:2379
advertise-client-urls: https://{address}:2379
listen-peer-urls: https://{address}:2380
initial-advertise-peer-urls: https://{address}:2380
initial-cluster: "{initial}"
client-transport-security:
  client-cert-auth: true
  trusted-ca-file: /srv/tls/ca.pem
  cert-file: /srv/tls/db.pem
  key-file: /srv/tls/db-key.pem
peer-transport-security:
  client-cert-auth: true
  trusted-ca-file: /srv/tls/ca.pem
  cert-file: /srv/tls/db-peer.pem
  key-file: /srv/tls/db-peer-key.pem
""",
    },
)

#: The same with relative paths, and with keys that etcd can only read because of a group in its unit.
WITH_GROUP = replace(
    BY_HAND,
    key_group="backup",
    files={
        path: text.replace("User=etcd", "User=etcd\nSupplementaryGroups=mail backup\nWorkingDirectory=-/srv")
        .replace("/srv/db.yml", "db.yml")
        .replace("/srv/tls", "tls")
        for path, text in BY_HAND.files.items()
    },
)

#: As most tutorials for Patroni set it up: no TLS at all.
WITHOUT_TLS = replace(
    BY_HAND,
    certificates={},
    client_scheme="http",
    peer_scheme="http",
    files={
        path: text.partition("client-transport-security:")[0].replace("https:", "http:")
        for path, text in BY_HAND.files.items()
    },
)

#: TLS for clients, but not between the members.
WITHOUT_PEER_TLS = replace(
    BY_HAND,
    peer_scheme="http",
    files={
        path: text.partition("peer-transport-security:")[0].replace("peer-urls: https:", "peer-urls: http:")
        for path, text in BY_HAND.files.items()
    },
)

#: As Pigsty's, with a log file; and the client port has a certificate that is only a server's.
WITH_LOG_FILE = replace(
    BY_HAND,
    certificates={"server-only": "db", "peer": "db-peer", "etcdctl-etcd-client": "admin-{name}"},
    files={
        path: text.replace(
            "User=etcd", "User=etcd\nLogsDirectory=db\nEnvironment=ETCD_ROOT_PASSWORD=never-shown"
        ).replace(
            "client-transport-security:",
            "enable-log-rotation: yes\nlog-outputs:\n- /var/log/db/etcd.log\ngrpc-keepalive-timeout: 2e10\n"
            "client-transport-security:",
        )
        for path, text in BY_HAND.files.items()
    },
)


def install_cluster(layout: Layout, hosts: list[LabHost], programs: Path) -> etcdadm.EtcdadmAuthority:
    """Install and start all members at the same time; returns their CA."""
    ca = etcdadm.EtcdadmAuthority()
    for host in hosts:
        host.exec(
            f"useradd --system etcd; mkdir -p {layout.programs}; install -d -m 700 -o {layout.user} {layout.data}"
        )
        for name in ("etcd", "etcdctl"):
            shutil.copy(programs / name, host.root / layout.programs.strip("/") / name)
        host.write(f"{layout.pki}/ca.pem", ca.cert.decode())
        for kind, name in layout.certificates.items():
            cert, key = ca.leaf(kind, host.name, host.address)
            stem = f"{layout.pki}/{name.format(name=host.name)}"
            host.write(f"{stem}.pem", cert.decode())
            host.write(f"{stem}-key.pem", key.decode(), 0o600)
        owner = f"root:{layout.key_group}" if layout.key_group else f"{layout.user}:"
        host.exec(f"chown -R {owner} {layout.pki}" + (f"; chmod -R g+r {layout.pki}" if layout.key_group else ""))
        _write_files(layout, host, hosts, state="new")
        host.exec(f"systemctl daemon-reload; systemctl enable {layout.unit}; systemctl start --no-block {layout.unit}")
    _wait_until_healthy(layout, hosts[0])
    if any("{state}" in text for text in layout.files.values()):
        for host in hosts:
            _write_files(layout, host, hosts, state="existing")
            host.exec(f"systemctl daemon-reload; systemctl restart {layout.unit}")
        _wait_until_healthy(layout, hosts[0])
    return ca


def _write_files(layout: Layout, host: LabHost, hosts: list[LabHost], state: str) -> None:
    initial = ",".join(
        f"{layout.name_member(peer)}={layout.peer_scheme}://{peer.address}:{layout.peer_port}" for peer in hosts
    )
    member = layout.name_member(host)
    for path, text in layout.files.items():
        host.write(path, text.format(name=host.name, address=host.address, member=member, initial=initial, state=state))


def _wait_until_healthy(layout: Layout, host: LabHost) -> None:
    etcdctl = layout.etcdctl_command.format(name=host.name, address=host.address)
    host.exec(f"until {etcdctl} endpoint health --cluster 2>/dev/null; do sleep 0.2; done", timeout=60)
