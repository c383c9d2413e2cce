name: Feature
description: Something that you have to do by hand today.
labels: [enhancement]
body:
  - type: textarea
    id: problem
    attributes:
      label: What do you need to do, and how do you do it today?
    validations:
      required: true
  - type: textarea
    id: setup
    attributes:
      label: Your setup
      description: The number and size of your clusters, which tool has set them up, and what uses them.
  - type: textarea
    id: proposal
    attributes:
      label: What should etcd-flows do?
