"""The cluster file's section for the applications that use the cluster."""

from typing import Annotated

from pydantic import AfterValidator

from tasks.base.config.values import ConfigSection, SecretReference, config_field, pattern_validator, remove_duplicates

#: The client with this name also gets the users of the API servers' certificates on the members' hosts.
API_SERVER_CLIENT = "kube-apiserver"
#: The common name of the certificate that is exported for Prometheus. It must never have a user.
PROMETHEUS_COMMON_NAME = "prometheus"

#: The name of a user in etcd, and the common name of its certificate.
ClientName = Annotated[
    str,
    pattern_validator(
        r"[A-Za-z0-9_][A-Za-z0-9_.@-]{0,63}",
        "a client's name has 1 to 64 letters, digits, '_', '.', '@' and '-'",
        "billing",
    ),
]
KeyPrefix = Annotated[
    str,
    pattern_validator(
        r"[^\s*\x00-\x1f\x7f]([^\x00-\x1f\x7f]*[^\s*\x00-\x1f\x7f])?",
        "a prefix is the start of keys, without * or spaces at its ends",
        "`/service/`",
    ),
]


class ClientSettings(ConfigSection):
    """What an application may do. It logs in with a certificate that has its name, or with its password."""

    prefixes: Annotated[tuple[KeyPrefix, ...], AfterValidator(remove_duplicates)] = config_field(
        (), "The client may use the keys that start with one of these. Required unless `admin` is set.", ["/service/"]
    )
    read_only: bool = config_field(False, "Whether it may only read and watch these keys. Default: false.", True)
    admin: bool = config_field(
        False, "Whether it may do everything (the role root). Kubernetes needs that to compact. Default: false.", True
    )
    password: SecretReference | None = config_field(
        None,
        "Its password, by reference. Patroni needs one, like all clients that use etcd's HTTP gateway. Default: none.",
        "env:PATRONI_ETCD_PASSWORD",
    )
