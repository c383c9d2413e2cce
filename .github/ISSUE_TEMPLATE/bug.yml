name: Bug
description: A command failed, gave wrong advice, or said something that is not true.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Is your cluster down now? Start with `docs/restore.md`. For a vulnerability, read `SECURITY.md` instead.

        Output contains the names and addresses of your hosts, and that of `history` and `snapshots get` may contain values.
        Remove what should not be public. Never attach a snapshot or a private key.
  - type: textarea
    id: command
    attributes:
      label: The command, and all of its output
      render: console
    validations:
      required: true
  - type: textarea
    id: expected
    attributes:
      label: What did you expect, and what had happened to the cluster before?
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: The output of `etcd-flows version`, the version of etcd, the hosts' distribution, and which tool has set up etcd.
    validations:
      required: true
  - type: textarea
    id: checks
    attributes:
      label: The output of `etcd-flows doctor CLUSTER` and `etcd-flows check-cluster CLUSTER`
      description: Neither changes the cluster.
      render: console
  - type: textarea
    id: cluster-file
    attributes:
      label: The cluster file
      render: yaml
