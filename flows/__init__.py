"""One module per flow, which reads like the runbook that it automates.

Each has a Prefect flow of the module's name: ``from flows.snapshot_backup import snapshot_backup``. ``join_member``,
``bootstrap_from_snapshot`` and ``bootstrap_control_plane`` are runbooks that flows call. ``prefect_tasks`` has tasks
for users' own flows.
"""

import os

# Prefect's analytics start when it is imported. Only this package and ``deployments`` import it, and the programs that
# they start inherit these variables: the first is for Prefect's client, the second for its server and UI.
os.environ.update(DO_NOT_TRACK="1", PREFECT_SERVER_ANALYTICS_ENABLED="false")
