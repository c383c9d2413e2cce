"""Ways to run the flows: the command line, Prefect deployments, example cluster files and the demo."""

import flows  # noqa: F401 - turns off Prefect's analytics before any module of this package imports Prefect
