"""The cluster file's sections for hosts and how to log in to them."""

from typing import Annotated, Literal

from tasks.base.config.secrets import Secret, SecretRef, resolve_secret
from tasks.base.config.values import (
    Address,
    ConfigSection,
    HostKey,
    HostPath,
    IpAddress,
    LoginUser,
    MemberName,
    Port,
    Seconds,
    SecretReference,
    TextByName,
    WorkerPath,
    config_field,
    config_section,
    pattern_validator,
)
from tasks.errors import InputError

#: A destination of ssh. It can't be taken for an option, and is safe in a ProxyCommand, which a shell runs.
SshAlias = Annotated[
    str,
    pattern_validator(
        r"[A-Za-z0-9_][A-Za-z0-9_.:/+=\[\]-]{0,254}",
        "this is not a name that ssh can connect to",
        "the name that you give to ssh, without user and options: `etcd-01`",
    ),
]


class JumpSection(ConfigSection):
    """A jump host (bastion)."""

    address: Address = config_field(..., "IP address or name of the jump host.", "bastion.example.com")
    port: Port = config_field(22, "Its SSH port. Default: 22.", 2222)
    user: LoginUser | None = config_field(None, "User to log in as. Default: the user of the host behind it.", "ops")
    key: WorkerPath | None = config_field(
        None, "Private key file for the jump host. Default: the ssh-agent and the keys in ~/.ssh.", "~/.ssh/ops"
    )
    password: SecretReference | None = config_field(
        None, "Password, by reference. Default: none; keys are safer.", "env:BASTION_PASSWORD"
    )
    host_key: HostKey | None = config_field(
        None,
        "Pinned public key of the jump host. Default: the one in known_hosts.",
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIDtEpErAyEFzCoXrEqNCBQB0rGRL0BLtDQfBqTEw3WUi",
    )
    jump: JumpSection | None = config_field(
        None,
        "Another jump host in front of this one. Default: none, it is reached directly.",
        {"address": "outer.example.com"},
    )


class SshSection(ConfigSection):
    """How to log in."""

    address: Address | None = config_field(
        None,
        "Where sshd listens. Default: the host's `address`. Set it per host if logins use another network.",
        "192.0.2.11",
    )
    alias: SshAlias | None = config_field(
        None,
        "Log in with the program ssh, as `ssh -l USER ALIAS` does, with all of ~/.ssh/config: for ProxyCommand, "
        "certificates and other options that this file lacks. Set it per host. Only `user`, `sudo`, `sudo_password`, "
        "`host_keys`, `host_key` and `connect_timeout` then apply. Default: none, ~/.ssh/config is not read.",
        "etcd-01.prod",
    )
    user: LoginUser = config_field(
        "root", "User to log in as. Default: root, since installing needs it; other users run sudo.", "ubuntu"
    )
    port: Port = config_field(22, "SSH port. Default: 22.", 2222)
    key: WorkerPath | None = config_field(
        None, "Private key file. Default: the ssh-agent and the keys in ~/.ssh.", "~/.ssh/id_ed25519"
    )
    key_passphrase: SecretReference | None = config_field(
        None,
        "Passphrase of `key`, by reference. Default: none; for keys with a passphrase an ssh-agent is safer.",
        "env:SSH_KEY_PASSPHRASE",
    )
    agent: bool = config_field(True, "Whether the ssh-agent and the keys in ~/.ssh may be used. Default: true.", False)
    password: SecretReference | None = config_field(
        None, "Login password, by reference. Default: none; keys are safer.", "file:/run/secrets/ssh-password"
    )
    sudo: Literal["auto", "none"] = config_field(
        "auto", "How to become root: `auto` uses sudo unless the user is root, `none` never does.", "none"
    )
    sudo_password: SecretReference | None = config_field(
        None, "Password for sudo, by reference. Default: none, for NOPASSWD rules.", "env:SUDO_PASSWORD"
    )
    host_keys: Literal["known_hosts", "accept-new"] = config_field(
        "known_hosts",
        "What to do with an unknown host key: `known_hosts` refuses it, `accept-new` trusts and remembers it. Default: "
        "known_hosts, since an attacker could intercept the first connection.",
        "accept-new",
    )
    known_hosts: WorkerPath = config_field(
        "~/.ssh/known_hosts", "File of known host keys. Default: ssh's own.", "./known_hosts"
    )
    host_key: HostKey | None = config_field(
        None,
        "Pinned public host key; known_hosts is then ignored. Default: none.",
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIDtEpErAyEFzCoXrEqNCBQB0rGRL0BLtDQfBqTEw3WUi",
    )
    connect_timeout: Seconds = config_field(
        10.0, "Seconds to wait for a connection. Default: 10, enough for a slow VPN.", 30, gt=0, le=600
    )
    jump: JumpSection | None = config_field(
        None,
        "Jump host (bastion) to connect through. Default: none, hosts are reached directly.",
        {"address": "bastion.example.com", "user": "ops"},
    )


class ClientCertificate(ConfigSection):
    """The files for TLS connections to the members."""

    ca: WorkerPath = config_field(..., "Certificate of the CA that signed the members' certificates (PEM).", "ca.crt")
    cert: WorkerPath | None = config_field(
        None,
        "Client certificate that the members accept (PEM). Default: none, for members that ask for none.",
        "healthcheck-client.crt",
    )
    key: WorkerPath | None = config_field(
        None, "Its private key (PEM), without a passphrase. Default: none.", "healthcheck-client.key"
    )
    server_name: Address | None = config_field(
        None,
        "Name that the members' certificates must have, if they are reached at an address that is not in these, as "
        "through `kubectl port-forward`. Default: the address of each endpoint.",
        "etcd.etcd.svc",
    )


#: etcdctl's variable for the user; it may contain ``USER:PASSWORD``.
ETCDCTL_USER_REFERENCE = SecretRef("env", "ETCDCTL_USER")


class ClientLogin(ConfigSection):
    """A user of etcd's own authentication (`etcdctl auth enable`)."""

    user: LoginUser = config_field(..., "Name of the user. etcd allows snapshots only with the role root.", "root")
    password: SecretReference = config_field(
        ...,
        "Its password, by reference. With `env:ETCDCTL_USER`, it is the part after the colon, as for etcdctl.",
        "env:ETCDCTL_PASSWORD",
    )

    def read_password(self) -> Secret:
        """Read the password.

        Raises:
            InputError: It is missing or unreadable.
        """
        secret = resolve_secret(self.password)
        if self.password != ETCDCTL_USER_REFERENCE:
            return secret
        user, _, password = secret.reveal().partition(":")
        if user != self.user or not password:
            raise InputError(
                f"the secret {self.password} cannot be used: it has no password for the user {self.user}",
                remedy=f"set ETCDCTL_USER to {self.user}:PASSWORD for the process that runs the flow",
            )
        return Secret(password)


class HostSection(ConfigSection):
    """One host and the member on it."""

    name: MemberName = config_field(..., "Member name, unique in the cluster; also the certificates' CN.", "etcd-01")
    address: Address = config_field(
        ...,
        "IP address or DNS name that clients connect to. An IP address keeps etcd independent of DNS.",
        "10.0.0.11",
    )
    peer_address: Address | None = config_field(
        None,
        "Address for the other members. Default: `address`; set another to keep peer traffic on its own network.",
        "172.16.0.11",
    )
    listen_address: IpAddress | None = config_field(
        None,
        "IP address to bind client traffic to. Default: `address` if that is an IP address; if it is a name, all "
        "addresses (0.0.0.0, or :: in an IPv6 cluster).",
        "0.0.0.0",  # noqa: S104 - an example
    )
    peer_listen_address: IpAddress | None = config_field(
        None,
        "IP address for peer traffic. Default: `peer_address` if set (all addresses if that is a name), else "
        "`listen_address`.",
        "172.16.0.11",
    )
    client_port: Port = config_field(2379, "Port for clients. Default: 2379, etcd's registered port.", 12379)
    peer_port: Port = config_field(2380, "Port for the other members. Default: 2380, etcd's registered port.", 12380)
    metrics_port: Port = config_field(
        2381, "Port for metrics and health checks. Default: 2381, the same as kubeadm.", 12381
    )
    metrics_address: IpAddress | None = config_field(
        None,
        "IP address of this host on which metrics are served in addition to loopback. Default: with a `monitoring` "
        "section, `listen_address` or `address`, whichever is an IP address of this host; otherwise none.",
        "10.9.0.11",
    )
    labels: TextByName = config_field(
        {}, "Your own notes, such as site and rack; no flow uses them. Default: none.", {"site": "ams", "rack": "r12"}
    )
    connection: Literal["ssh", "local"] = config_field(
        "ssh", "How to reach the host: `ssh`, or `local` for the machine that the flow runs on. Default: ssh.", "local"
    )
    service: Literal["systemd", "supervisor"] = config_field(
        "systemd",
        "What keeps etcd running: `systemd`, or `supervisor`, a demo mode that needs no root. Default: systemd.",
        "supervisor",
    )
    prefix: HostPath | None = config_field(
        None,
        "Directory put in front of every path on this host, for several members on one machine. With `etcd.existing`, "
        "only in front of etcd-flows' own files, for a second cluster on the same hosts. Default: none.",
        "/srv/member-1",
    )
    data_dir: HostPath | None = config_field(
        None, "Data directory of this member only. Default: `etcd.data_dir`.", "/mnt/nvme/etcd"
    )
    ssh: SshSection = config_section(
        "Login settings of this host; each key overrides the one in the top-level `ssh`.",
        {"address": "192.0.2.11", "port": 2222},
    )
