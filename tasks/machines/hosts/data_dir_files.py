"""Names of the files in a data directory; :mod:`tasks.machines.timelines.record` says more."""

#: The record of a data directory that etcd has used, and of one that a restore has only prepared.
TIMELINE_RECORD_FILE, PREPARED_RECORD_FILE = "timeline.json", "prepared.json"
#: Permits one start without data, for members that join and for new clusters.
START_EMPTY_MARKER = "start-empty"
#: Marks the data of a replaced member: it is used only if the operator names it.
REPLACED_MARKER = "replaced"
#: The database below a data directory.
MEMBER_DB_PATH = "member/snap/db"
