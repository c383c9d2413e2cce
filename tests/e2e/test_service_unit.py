"""What the service's unit passes to its program, under a real systemd."""

import re

from deployments.service.layout import CONFIG_DIR, SECRETS_FILE, SERVICE_HOME, WORKER_FILE
from deployments.service.unit import WORKER_UNIT
from tasks.base.local.service_account import ACCOUNT_NAME
from tests.lab.lab import Lab


def test_the_variables_after_a_byte_order_mark_reach_the_service(lab: Lab) -> None:
    (host,) = lab.boot_fresh_hosts(1)
    host.exec(f"useradd --system {ACCOUNT_NAME}; mkdir -p {CONFIG_DIR}")
    host.write(str(SECRETS_FILE), "\ufeffAK=a\r\nSK=b\r\n", 0o600)
    host.write(str(WORKER_FILE), "\ufeffURL=c\r\n", 0o600)
    program = "Type=oneshot\nExecStart=/bin/sh -c 'env >variables'"
    host.write(str(WORKER_UNIT.file), re.sub(r"(?m)^ExecStart=.*", program, WORKER_UNIT.text))
    host.exec(f"systemctl daemon-reload && systemctl start {WORKER_UNIT.name}")
    assert {"AK=a", "SK=b", "URL=c"} <= {*host.read(f"{SERVICE_HOME}/variables").split("\n")}
    assert host.exec(f"stat -c '%U %a' {SECRETS_FILE}").strip() == "root 600"
