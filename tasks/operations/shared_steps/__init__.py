"""Steps on members that several flows take: start, restart one by one, change the member list, store their data.

Users' own flows take some of them, too; see :mod:`tasks.operations.shared_steps.operations`.
"""
