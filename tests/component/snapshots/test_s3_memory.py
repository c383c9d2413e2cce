"""Memory use during a large upload is bounded, even if the server is slower than the source."""

import subprocess
import sys

from tests.support.s3.proxy import FaultProxy
from tests.support.s3.server import S3Server

BOUND = 40  # MiB: four parts of 5 MiB, and what boto3 needs for its requests

UPLOAD = """
import sys
from hashlib import sha256
from pathlib import Path
from tasks.data.snapshots.stores.s3 import S3Store
from tests.support.s3.server import User, unreachable_endpoint

def peak():
    return int(next(line for line in Path("/proc/self/status").open() if line.startswith("VmHWM")).split()[1]) // 1024

endpoint, bucket, key, secret, size = sys.argv[1:]
settings = unreachable_endpoint().replace(endpoint=endpoint, bucket=bucket, **User(key, secret).settings)
store = S3Store("offsite", settings, "prod-a")
store.put("first", b"request")
before, piece, check = peak(), bytes(1 << 20), sha256()
with store.upload("data/x") as upload:
    for _ in range(int(size)):
        upload.write(piece)
        check.update(piece)
    upload.commit(check.hexdigest())
print(peak() - before)
"""


def test_memory_is_bounded(s3_server: S3Server, s3_proxy: FaultProxy) -> None:
    s3_proxy.add(method="PUT", contains="partNumber", delay=0.05)
    owner = s3_server.owner
    argv = [
        sys.executable,
        "-c",
        UPLOAD,
        s3_proxy.endpoint,
        s3_server.make_bucket(),
        owner.access_key,
        owner.secret_key,
    ]
    process = subprocess.run([*argv, "96"], capture_output=True, text=True, check=False, timeout=120)
    assert process.returncode == 0, process.stderr
    assert int(process.stdout) < BOUND
