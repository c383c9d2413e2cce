# Runs of flows in containers, for Prefect's work pools of the types docker and kubernetes: see docs/containers.md.
FROM docker.io/library/python:3.15-slim-trixie
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates git openssh-client \
    && rm -rf /var/lib/apt/lists/*
# Mounted, since a copy would stay in its layer, with any keys and secrets that are in the checkout.
RUN --mount=type=bind,target=/src,rw python3 -m venv /opt/etcd-flows \
    && /opt/etcd-flows/bin/pip install --no-cache-dir --constraint /src/constraints.txt /src
RUN useradd --create-home --uid 1000 etcd-flows
ENV PATH=/opt/etcd-flows/bin:/usr/local/bin:/usr/bin:/bin
# In a job, Prefect starts before any code of ours, which would turn off its analytics.
ENV DO_NOT_TRACK=1
USER 1000:1000
WORKDIR /home/etcd-flows
