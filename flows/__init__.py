"""One module per flow, which reads like the runbook that it automates.

``join_member`` and ``bootstrap_from_snapshot`` are runbooks that flows call. ``for_prefect`` has all flows for Prefect,
and tasks for users' own flows.
"""
