"""Random histories of faults on real hosts, after which the advice is followed and judged: ``make robustness``.

A seed fixes the events and the choices, not the timing, so a run that passes shows only that few histories fail. With
each fault that the judge has missed, add a sabotaged product to ``tests/unit/test_robustness_judge.py``.

* Hardly explored: the events ``add-again-by-hand``, ``force-new-cluster-left``, ``unplug``, ``rotate-ca`` and
  ``prune``, and the advice to restart misnamed members.
* Not modelled: etcd 3.5, static pods and API servers, S3, continuous backups, users, watches, and the time that large
  databases take.
* Not judged: the text of errors and of progress, whether a plan lists the steps that are applied, how long clients
  wait, and the members' data when another flow than check-cluster calls the cluster healthy.
"""
