"""Which member of which etcd cluster a data directory belongs to, from the first bytes of its write-ahead log. Pure.

Each file of the log starts with a checksum record and a metadata record, from which etcd takes both ids at every start
(source: ``wal.Create`` and ``WAL.cut``). So they are known without starting it, whoever has put the data there.
"""

import re

from tasks.machines.hosts.facts import EtcdIds

_VARINT = rb"[\x80-\xff]{0,9}[\x00-\x7f]"
#: ``walpb.Record`` with type 1 and any checksum, whose data is ``etcdserverpb.Metadata``.
_METADATA_RECORD = re.compile(rb"\x08\x01\x10%s\x1a[\x04-\x16]\x08(%s)\x10(%s)" % (_VARINT, _VARINT, _VARINT))


def parse_log_header(header: bytes) -> EtcdIds | None:
    """Return the ids in the first bytes of a file of the log; None if these are missing or damaged."""
    record = _METADATA_RECORD.search(header)
    return EtcdIds(member=_varint_to_hex(record[1]), cluster=_varint_to_hex(record[2])) if record else None


def _varint_to_hex(varint: bytes) -> str:
    number = sum((byte & 0x7F) << (7 * position) for position, byte in enumerate(varint))
    return f"{number:x}"
