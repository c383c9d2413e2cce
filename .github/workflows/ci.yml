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
          persist-credentials: false
          fetch-depth: 0  # a test runs the code of 0.1.0
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      # Some tests get their programs from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
      # As root, since the tests boot their own hosts. Without CI=true, which would fail the job for each test that can't
      # run: those with Debian's packages can't on Ubuntu.
      - run: sudo env "PATH=$PATH" .ci/run
