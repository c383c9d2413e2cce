"""Declarations of all flows that people start: what each one does, its options, and its schedule.

To add a flow, declare it in a module of this package, and write its function in ``flows/NAME.py`` with
:func:`flows.runtime.cluster_flow.cluster_flow`. The command with its help, the form in Prefect's UI, the deployments
and the page in ``docs/flows/`` are generated from that.
"""

from flows.declarations import backups, clusters
from flows.declarations.options import FlowInfo, FlowOptions

#: All flows, in the order of their declaration, as in the output of ``etcd-flows --help``.
FLOWS: tuple[type[FlowOptions], ...] = tuple(
    declaration
    for module in (clusters, backups)
    for declaration in vars(module).values()
    if hasattr(declaration, "flow")
)
#: What is declared about each flow, by its name.
FLOWS_BY_NAME: dict[str, FlowInfo] = {declaration.flow.name: declaration.flow for declaration in FLOWS}
