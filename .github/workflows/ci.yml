name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # the version comes from the newest tag
          persist-credentials: false
      # Some tests get their programs from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
      # As root, since the tests boot their own hosts. With CI set, a test that can't run fails the job.
      - run: sudo env "PATH=$PATH" CI=true .ci/run
