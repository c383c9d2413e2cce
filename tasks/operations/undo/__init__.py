"""Single keys, for restore-keys and history: select them, compare them with a snapshot, and write them back.

An undo reimplements only four rules of Kubernetes:

* Owners before dependents: the garbage collector deletes orphans within seconds (:mod:`.waves`).
* Claims before their volumes: Kubernetes may delete the disk of a volume whose claim it doesn't find (:mod:`.volumes`).
* Reservations before Services: otherwise, the API server gives a restored node port away (:mod:`.reservations`).
* Causes, not reactions: controllers answer within milliseconds, so a run that also writes statuses, ReplicaSets or
  Leases fails.
"""
