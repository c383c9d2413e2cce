"""The one reader of a member's settings, for its running process and for its next start.

A host only sends what is there (``sources.sh``); all of it is parsed on the worker.

=======================  ==========================================================================================
:mod:`.invocations`      the arguments and variables with which a process, a unit or a pod starts etcd
:mod:`.reader`           the settings that etcd takes from those, or from its configuration file
:mod:`.sources`          both steps, for what a host has sent
:mod:`.joining`          the settings with which a member of another tool joins
:mod:`.client_choice`    the certificate with which etcdctl logs in on such a member's host
:mod:`.exchange`         how the scripts on that host get what was read
=======================  ==========================================================================================
"""
