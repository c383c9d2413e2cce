"""Checks of the section ``clients`` of a cluster file."""

from tasks.base.config.clients import API_SERVER_CLIENT, PROMETHEUS_COMMON_NAME, ClientSettings
from tasks.base.config.etcd import METRICS_CN_SUFFIX, admin_common_names, build_common_name
from tasks.base.config.host_checks import ConfigCheckContext


def report_client_problems(context: ConfigCheckContext) -> None:
    """Report clients whose names are taken, and permissions that contradict each other."""
    cluster = context.cluster
    if cluster.clients is None:
        return
    if cluster.is_externally_managed:
        message = "another tool has set up this etcd, so etcd-flows does not manage its users"
        context.add_problem(("clients",), message, "leave it out")
        return
    host_names = [host.name for host in cluster.hosts]
    reserved_names = {
        *("root", "ca", PROMETHEUS_COMMON_NAME),
        *admin_common_names(host_names),
        *(build_common_name(name, suffix) for name in host_names for suffix in ("", METRICS_CN_SUFFIX)),
        *([cluster.client_login.user] if cluster.client_login else []),
    }
    for name, client in cluster.clients.items():
        if name in reserved_names:
            message = "etcd-flows uses this name for one of its own users or certificates"
            context.add_problem(("clients", name), message, "use another name")
        _report_permission_problems(context, name, client)


def _report_permission_problems(context: ConfigCheckContext, name: str, client: ClientSettings) -> None:
    path = ("clients", name)
    if client.admin:
        for key in ("prefixes", "read_only"):
            if getattr(client, key):
                context.add_problem((*path, key), "this can't limit an admin, which may do everything", "leave it out")
    elif name == API_SERVER_CLIENT:
        context.add_problem(path, "Kubernetes compacts etcd's history, which needs the role root", "`{admin: true}`")
    elif not client.prefixes:
        context.add_problem(path, "this client may use no keys", "`{prefixes: [/service/]}` or `{admin: true}`")
