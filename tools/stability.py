"""Whether each command is stable or experimental. ``make docs`` writes that into the documentation."""

_GRAFANA = "Prometheus and Alertmanager were real, but no real Grafana has been run."
_KUBERNETES_OBJECTS = (
    "Tested with real etcd, API servers and controllers, but it knows only some of the rules of Kubernetes, and none "
    "of your operators'."
)

#: For each experimental command, what its tests lack.
EXPERIMENTAL_COMMANDS = {
    "enable-monitoring": _GRAFANA,
    "monitoring": _GRAFANA,
    "adopt-cluster": "Tested with copies of the other tools' setups, not with those tools.",
    "history": _KUBERNETES_OBJECTS,
    "restore-keys": _KUBERNETES_OBJECTS,
    "salvage": "Tested with real etcd, but only with damage that the tests have made, not with that of a failing disk.",
}

#: All others. They are listed so that a new command has no label until someone has chosen one.
STABLE_COMMANDS = frozenset(
    {
        *("init", "validate", "doctor", "preflight-cluster", "bootstrap-cluster", "destroy-cluster"),
        *("add-member", "remove-member", "replace-member", "upgrade-cluster", "maintain-cluster"),
        *("renew-certificates", "rotate-ca", "client-certificate", "etcdctl", "pause"),
        *("status", "check-cluster", "logs", "test-receivers", "locks"),
        *("snapshot-backup", "continuous-backup", "verify-snapshots", "prune-snapshots", "restore-drill", "snapshots"),
        *("disaster-restore", "prune-data-dirs", "restores"),
        *("service", "serve", "deploy", "trigger", "approve"),
        *("demo", "schema", "completion", "version"),
    }
)


def get_stability(command: str) -> str:
    """Return ``stable`` or ``experimental``.

    Raises:
        LookupError: The command has no label.
    """
    if command in EXPERIMENTAL_COMMANDS:
        return "experimental"
    if command in STABLE_COMMANDS:
        return "stable"
    raise LookupError(f"label {command} as stable or experimental in tools/stability.py")
