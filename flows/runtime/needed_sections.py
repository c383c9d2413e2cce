"""The sections of the cluster file that must not be outdated for each flow that inspects the hosts."""

from flows.declarations.options import FlowOptions
from tasks.base.config.setting_history import RESTART_HOOKS
from tasks.base.overrides import Override

#: These can accept an outdated file for one run, since their cluster may be too broken to record a confirmation.
FLOWS_THAT_ACCEPT = ("adopt-cluster", "destroy-cluster", "prune-data-dirs", "remove-member")
#: For a flow that is not listed below, such as one that removes a member or data.
_WHOLE_FILE = ("",)
_SECTIONS_BY_FLOW: dict[str, tuple[str, ...]] = {
    # Restores and repairs are never refused: see :func:`flows.runtime.outdated_file.keep_current_settings`.
    **dict.fromkeys(("disaster-restore", "restore-keys", "replace-member", "add-member"), ()),
    # It depends on their plans whether these repair, or apply the file.
    **dict.fromkeys(("bootstrap-cluster", "maintain-cluster"), ()),
    "adopt-cluster": ("etcd", "pki", "monitoring", *RESTART_HOOKS),  # `hosts` is compared with the running members
    "upgrade-cluster": ("hosts", "etcd", "monitoring", *RESTART_HOOKS),
    "enable-monitoring": ("hosts", "etcd", "pki", "monitoring", "receivers", *RESTART_HOOKS),
    "renew-certificates": ("hosts", "pki"),
    "rotate-ca": ("hosts", "pki", *RESTART_HOOKS),
}


def list_needed_sections(options: FlowOptions) -> tuple[str, ...]:
    """Return the sections for a run with these options; the empty name stands for the whole file."""
    if Override.EARLIER_SETTINGS in getattr(options, "accept", ()):
        return ()
    is_removal = getattr(options, "remove", False)
    return _WHOLE_FILE if is_removal else _SECTIONS_BY_FLOW.get(options.flow.name, _WHOLE_FILE)
