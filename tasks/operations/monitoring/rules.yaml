# Alert rules by group, in Prometheus's notation. rules.py generates each cluster's rule file from them.
#
# {<etcd>} selects the series of the cluster's members, {<flows>} those that the flows write about it (own_metrics.py).
# <name> and similar placeholders are values of the cluster. A mapping of severities creates a rule for each <limit>.
#
# critical: clients are affected, or data is at risk, now. warning: they will be unless someone acts. info: can wait for
# a working day. none: nobody is notified. docs/alerts.md has a section for each alert.

members:
  - alert: EtcdQuorumLost
    # A quorum is more than half of the members, for any number of them. If the members that are up have a leader,
    # Prometheus just can't reach the others.
    expr: sum by (cluster) (up{<etcd>}) <= count by (cluster) (up{<etcd>}) / 2
      and on (cluster) max by (cluster) (etcd_server_has_leader{<etcd>}) == 0
    for: 1m
    severity: critical
    summary: <name> has lost its quorum
    description: "Members of <name> that respond: {{ $value }} of <members>, which is no majority. There is no leader:
      nothing can be written or read consistently."
  - alert: EtcdUnreachable
    expr: max by (cluster) (up{<etcd>}) == 0
    for: 1m
    severity: critical
    summary: Prometheus can't reach any member of <name>
    description: "Either all members of <name> are down, or only Prometheus can't reach them: because of its network or
      its client certificate. check-cluster shows which."
  - alert: EtcdNoLeader
    expr: etcd_server_has_leader{<etcd>} == 0
    for: 1m
    severity: critical
    summary: "{{ $labels.instance }} of <name> sees no leader"
    description: "{{ $labels.instance }} is running, but sees no leader: it refuses writes and consistent reads."
  - &down
    alert: EtcdMemberDown
    expr: up{<etcd>} == 0
    for: 2m
    severity: warning
    summary: "{{ $labels.instance }} of <name> is down"
    description: "{{ $labels.instance }} does not respond to Prometheus. Members that <name> can lose: <spare> of
      <members>, this one included."
  - {<<: *down, for: 15m, severity: critical}
  - alert: EtcdNotWatched
    expr: absent(up{<etcd>})
    for: 5m
    severity: critical
    summary: <name> is not monitored
    description: "Prometheus has no target of <name>: alerts about it can't fire."
  - alert: EtcdLeaderChangesOften
    expr: max by (cluster) (increase(etcd_server_leader_changes_seen_total{<etcd>}[15m])) >= 4
    for: 1m
    severity: warning
    summary: the leader of <name> changes often
    description: '{{ $value | printf "%.0f" }} changes of the leader within 15 minutes; writes wait during each. Slow
      disks, a slow network or busy CPUs are the usual causes.'
  - alert: EtcdRestartsOften
    expr: changes(process_start_time_seconds{<etcd>}[1h]) >= 3
    for: 0m
    severity: warning
    summary: "{{ $labels.instance }} of <name> keeps restarting"
    description: etcd on {{ $labels.instance }} was started {{ $value }} times within an hour.
  - alert: EtcdFewFileDescriptors
    expr: process_open_fds{<etcd>} / process_max_fds{<etcd>} > 0.8
    for: 10m
    severity: warning
    summary: "{{ $labels.instance }} of <name> is running out of file descriptors"
    description: "{{ $value | humanizePercentage }} of the file descriptors of {{ $labels.instance }} are in use; when
      none are left, it can't accept connections or open its log files."

traffic:
  - &failing
    alert: EtcdRequestsFail
    # Codes by which etcd or gRPC reports that it could not serve the request; the others are responses (NotFound,
    # Canceled, ...). Unary only: a watch that ends with its client's connection counts as Unavailable.
    expr: sum by (cluster, instance, grpc_service, grpc_method)
      (rate(grpc_server_handled_total{<etcd>, grpc_type="unary",
      grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
      / sum by (cluster, instance, grpc_service, grpc_method)
      (rate(grpc_server_handled_total{<etcd>, grpc_type="unary"}[5m])) > <limit>
    for: 10m
    severity: {warning: 0.01}
    summary: requests to {{ $labels.instance }} of <name> are failing
    description: "{{ $value | humanizePercentage }} of the {{ $labels.grpc_method }} requests to {{ $labels.instance }}
      failed within five minutes."
  - {<<: *failing, for: 5m, severity: {critical: 0.05}}
  - alert: EtcdRequestsSlow
    expr: histogram_quantile(0.99, sum by (cluster, instance, grpc_method, le)
      (rate(grpc_server_handling_seconds_bucket{<etcd>, grpc_type="unary", grpc_method!="Defragment"}[5m]))) > 0.15
    for: 10m
    severity: warning
    summary: requests to {{ $labels.instance }} of <name> are slow
    description: The slowest 1% of the {{ $labels.grpc_method }} requests to {{ $labels.instance }} takes
      {{ $value | humanizeDuration }} or longer; 0.15 s is the limit.
  - alert: EtcdProposalsFail
    expr: increase(etcd_server_proposals_failed_total{<etcd>}[15m]) > 5
    for: 5m
    severity: warning
    summary: proposals of {{ $labels.instance }} of <name> are failing
    description: '{{ $value | printf "%.0f" }} proposals of {{ $labels.instance }} failed within 15 minutes: elections,
      or a quorum that comes and goes.'
  - alert: EtcdProposalsPending
    expr: etcd_server_proposals_pending{<etcd>} > 5
    for: 5m
    severity: warning
    summary: proposals of {{ $labels.instance }} of <name> are piling up
    description: "{{ $value }} proposals of {{ $labels.instance }} are pending: the disk or the network is too slow for the
      load, or there is no leader."
  - alert: EtcdPeersSlow
    # The slower half of etcd's probes opens a new connection each time, which takes three round trips with TLS.
    expr: histogram_quantile(0.25, sum by (cluster, instance, To, le)
      (rate(etcd_network_peer_round_trip_time_seconds_bucket{<etcd>}[5m]))) > <round_trip>
    for: 10m
    severity: warning
    summary: "{{ $labels.instance }} of <name> has slow round trips to a peer"
    description: Round trips from {{ $labels.instance }} to member {{ $labels.To }} take about
      {{ $value | humanizeDuration }}; <round_trip> s is 1.5 times the heartbeat interval.
  - alert: EtcdPeerDisconnected
    # etcd records a round trip for each of two probes every 30 s, and every 5 s while a probe fails
    # (rafthttp/probing_status.go). etcd_network_active_peers stays 1 when packets are dropped (seen for a minute on
    # 3.6.17). The peer's name comes from its own metrics. They are missing while it is down, which is another alert.
    expr: (rate(etcd_network_peer_round_trip_time_seconds_count{<etcd>}[2m]) > 0.13)
      * on (cluster, To) group_left (peer) label_replace(label_replace(etcd_server_id{<etcd>},
      "To", "$1", "server_id", "(.+)"), "peer", "$1", "instance", "(.+)")
    for: 2m # probes of a member that was down still count for this long after its return
    severity: warning
    summary: "{{ $labels.instance }} of <name> has no connection to {{ $labels.peer }}"
    description: Both members are up, but {{ $labels.instance }} has no connection to {{ $labels.peer }}. If one becomes
      the leader, the other one falls behind.
  - alert: EtcdSyncSlow
    expr: histogram_quantile(0.99, sum by (cluster, instance, le)
      (rate(etcd_disk_wal_fsync_duration_seconds_bucket{<etcd>}[5m]))) > <limit>
    for: 10m
    severity: {warning: 0.1, critical: 0.5}
    summary: the disk of {{ $labels.instance }} of <name> is slow
    description: The slowest 1% of the syncs of the write-ahead log on {{ $labels.instance }} takes
      {{ $value | humanizeDuration }} or longer; a suitable disk needs less than 10 ms.
  - alert: EtcdCommitSlow
    expr: histogram_quantile(0.99, sum by (cluster, instance, le)
      (rate(etcd_disk_backend_commit_duration_seconds_bucket{<etcd>}[5m]))) > 0.25
    for: 10m
    severity: warning
    summary: the disk of {{ $labels.instance }} of <name> is slow
    description: The slowest 1% of the commits of the database on {{ $labels.instance }} takes
      {{ $value | humanizeDuration }} or longer; a suitable disk needs less than 25 ms.

database:
  - alert: EtcdQuotaNearlyUsed
    expr: etcd_mvcc_db_total_size_in_bytes{<etcd>} / etcd_server_quota_backend_bytes{<etcd>} > <limit>
    for: 5m
    severity: {info: 0.75, warning: 0.85, critical: 0.95}
    summary: the database of {{ $labels.instance }} of <name> nears its quota
    description: "{{ $value | humanizePercentage }} of the quota of {{ $labels.instance }} is used; at 100% all writes
      are refused."
  - alert: EtcdQuotaUsedSoon
    # Only above half of the quota, so that the fast growth of a new cluster does not fire the alert.
    expr: predict_linear(etcd_mvcc_db_total_size_in_bytes{<etcd>}[4h], 86400) > etcd_server_quota_backend_bytes{<etcd>}
      and etcd_mvcc_db_total_size_in_bytes{<etcd>} > 0.5 * etcd_server_quota_backend_bytes{<etcd>}
    for: 30m
    severity: warning
    summary: the quota of {{ $labels.instance }} of <name> will be used up within a day
    description: If the database of {{ $labels.instance }} keeps growing as in the last four hours, it will reach
      {{ $value | humanize1024 }}B in a day, more than its quota.
  - alert: EtcdDatabaseGrowsFast
    expr: delta(etcd_mvcc_db_total_size_in_bytes{<etcd>}[1h]) > 0.1 * etcd_server_quota_backend_bytes{<etcd>}
    for: 5m
    severity: warning
    summary: the database of {{ $labels.instance }} of <name> grows fast
    description: The database of {{ $labels.instance }} grew by {{ $value | humanize1024 }}B within an hour, more than a
      tenth of its quota.
  - alert: EtcdFragmented
    expr: (etcd_mvcc_db_total_size_in_bytes{<etcd>} - etcd_mvcc_db_total_size_in_use_in_bytes{<etcd>})
      / etcd_mvcc_db_total_size_in_bytes{<etcd>} > 0.5
      and etcd_mvcc_db_total_size_in_bytes{<etcd>} - etcd_mvcc_db_total_size_in_use_in_bytes{<etcd>} > 104857600
    for: 1h
    severity: info
    summary: the database of {{ $labels.instance }} of <name> is mostly free pages
    description: "{{ $value | humanizePercentage }} of the database file of {{ $labels.instance }} is free; it counts
      towards the quota until the member is defragmented."
  # etcd has no metric for its alarms; they only show in its responses (api/v3/v3rpc/rpctypes/error.go).
  - alert: EtcdNoSpace
    # Defragmentation shrinks the database long before the alarm is cleared, so the day's maximum size is used. Under
    # the alarm every Put fails, but transactions without a Put succeed.
    expr: sum by (cluster, instance) (increase(grpc_server_handled_total{<etcd>, grpc_code="ResourceExhausted",
      grpc_method=~"Put|Txn|LeaseGrant"}[15m])) > 0
      and on (cluster, instance)
      (max_over_time(etcd_mvcc_db_total_size_in_bytes{<etcd>}[1d]) > 0.9 * etcd_server_quota_backend_bytes{<etcd>})
      unless on (cluster, instance) (sum by (cluster, instance)
      (increase(grpc_server_handled_total{<etcd>, grpc_code="OK", grpc_method="Put"}[1m])) > 0)
    for: 0m
    severity: critical
    summary: "<name> refuses writes: NOSPACE"
    description: 'The database of {{ $labels.instance }} has reached its quota. Writes refused within 15 minutes:
      {{ $value | printf "%.0f" }}.'
  - alert: EtcdCorrupt
    expr: sum by (cluster, instance) (increase(grpc_server_handled_total{<etcd>, grpc_code="DataLoss"}[5m])) > 0
    for: 0m
    severity: critical
    summary: <name> is corrupt
    description: 'There is a CORRUPT alarm, because the members'' data differs. Requests that {{ $labels.instance }}
      answered with DataLoss within five minutes: {{ $value | printf "%.0f" }}.'
  - alert: EtcdDataLost
    # Revisions only grow, and a restore raises them. Only members with a leader: others may still be reading their log.
    expr: resets((max by (cluster) (etcd_debugging_mvcc_current_revision{<etcd>}
      and on (cluster, instance) etcd_server_has_leader{<etcd>} == 1))[6h:1m]) > 0
    for: 0m
    severity: critical
    summary: <name> has lost writes
    description: The data of all members of <name> is older than what they had within the last six hours, as if their
      disks had been reset to an old image.

backups:
  - alert: EtcdBackupTooOld
    expr: time() - etcd_flows_snapshot_taken_timestamp_seconds{<flows>} > <limit>
    for: 0m
    severity: {warning: <backup_age>, critical: <backup_age_critical>}
    summary: the newest backup of <name> in store {{ $labels.store }} is too old
    description: The newest backup in store {{ $labels.store }} was taken {{ $value | humanizeDuration }} ago; the
      maximum is <backup_age_words>. A restore would lose all later writes, unless continuous-backup has stored them.
  - alert: EtcdBackupOfFuture
    expr: etcd_flows_snapshot_taken_timestamp_seconds{<flows>} - time() > <tolerated>
    for: 0m
    severity: warning
    summary: the newest backup of <name> in store {{ $labels.store }} is dated in the future
    description: "The newest backup in store {{ $labels.store }} is dated in the future, by {{ $value | humanizeDuration
      }}: a clock was or is wrong. Until that date, EtcdBackupTooOld can't fire for this store."
  # continuous-backup publishes its metrics every 5 minutes, and stores at least every minute, even without changes.
  - alert: EtcdChangesNotStored
    expr: time() - etcd_flows_changes_stored_timestamp_seconds{<flows>} > <changes_age>
    for: 0m
    severity: warning
    summary: changes to the data of <name> are not being stored in {{ $labels.store }}
    description: The changes of the last {{ $value | humanizeDuration }} are not in {{ $labels.store }}. A restore would
      lose those that are in no newer backup.
  - alert: EtcdChangesNeverStored
    expr: time() - etcd_flows_snapshot_taken_timestamp_seconds{<flows>}
      unless etcd_flows_changes_stored_timestamp_seconds{<flows>}
    for: 90m # the next run starts within an hour after continuous backup is enabled
    severity: warning
    summary: changes to the data of <name> are not being stored in {{ $labels.store }}
    description: No changes were ever stored in {{ $labels.store }}. A restore would lose what was written since its
      newest backup, {{ $value | humanizeDuration }} ago.
  - alert: EtcdBackupMissing
    expr: etcd_flows_snapshots{<flows>} == 0
    for: <backup_age_minutes>m
    severity: critical
    summary: store {{ $labels.store }} has no backup of <name>
    description: Store {{ $labels.store }} has no valid backup of <name>; at least one every <backup_age_words> is
      expected. `etcd-flows snapshots list <name>` reports whether any were deleted.
  - alert: EtcdBackupFailed
    expr: etcd_flows_backup_success{<flows>} == 0
    for: 0m
    severity: warning
    summary: the last backup of <name> failed
    description: The last backup of <name> failed, or reached only some of the stores. A restore may use an older one.
  - alert: EtcdKeysLost
    expr: max by (cluster) (etcd_flows_snapshots_with_lost_keys{<flows>}) > 0
    for: 0m
    severity: warning
    summary: more than half of the keys of <name> were deleted
    description: A backup of <name> has less than half of the keys of the one before it, which is pinned.
      `etcd-flows check-cluster <name>` prints the command that shows what was deleted.
  - alert: EtcdStoreUnreadable
    expr: etcd_flows_store_readable{<flows>} == 0
    for: 90m
    severity: warning
    summary: store {{ $labels.store }} of <name> can't be read
    description: Store {{ $labels.store }} can't be read; new backups will fail, too.
  - alert: EtcdDrillFailed
    expr: etcd_flows_drill_success{<flows>} == 0
    for: 0m
    severity: warning
    summary: the last restore drill of <name> failed
    description: The last restore drill of <name> found a damaged snapshot, or could not run. Until a drill succeeds, it
      is unknown whether backups can be restored.
  - alert: EtcdDrillTooOld
    expr: time() - etcd_flows_drill_succeeded_timestamp_seconds{<flows>} > <drill_age>
    for: 0m
    severity: warning
    summary: no recent restore drill of <name>
    description: The last successful restore drill was {{ $value | humanizeDuration }} ago; the maximum is
      <drill_age_words>.
  - alert: EtcdNeverDrilled
    expr: max by (cluster) (etcd_flows_snapshots{<flows>}) > 0
      unless on (cluster) etcd_flows_drill_succeeded_timestamp_seconds{<flows>}
    for: 6h
    severity: info
    summary: no backup of <name> was ever restored
    description: "No restore drill of <name> has succeeded yet. Stored backups: {{ $value }}."
  - alert: EtcdDrillSlow
    expr: etcd_flows_drill_duration_seconds{<flows>} > <rto>
    for: 0m
    severity: warning
    summary: a restore of <name> would take too long
    description: The last successful restore drill took {{ $value | humanizeDuration }}; the maximum is <rto_words>.

hosts:
  - alert: EtcdCertificateEnds
    expr: etcd_flows_certificate_not_after_timestamp_seconds{<flows>, certificate!="ca"} - time() < <limit>
    for: 5m
    severity: {warning: <certificate_warning>, critical: <certificate_critical>}
    summary: certificate {{ $labels.certificate }} of {{ $labels.member }} of <name> expires soon or has expired
    description: "{{ $labels.certificate }}.crt of {{ $labels.member }} {{ if gt $value 0.0 }}expires in {{ $value |
      humanizeDuration }}{{ else }}has expired{{ end }}. Connections that use an expired certificate fail.
      {{ if eq $labels.certificate `client` }}It is the worker's client_certificate: check-cluster <name> says how to
      replace it.{{ else }}<renewal>{{ end }}"
  - alert: EtcdApplicationCertificateEnds
    expr: etcd_flows_application_certificate_not_after_timestamp_seconds{<flows>} - time() < <limit>
    for: 5m
    severity: {warning: 2592000, critical: 604800}  # 30 days and 7
    summary: the certificate of {{ $labels.application }} for <name> expires soon or has expired
    description: "The certificate of {{ $labels.application }} {{ if gt $value 0.0 }}expires in {{ $value |
      humanizeDuration }}{{ else }}has expired{{ end }}. Without a new one, it can't connect to <name>. Renew it:
      {{ $labels.renewal }}"
  - alert: EtcdCaEnds
    expr: min by (cluster) (etcd_flows_certificate_not_after_timestamp_seconds{<flows>, certificate="ca"}) - time()
      < <limit>
    for: 5m
    severity: {warning: <ca_warning>, critical: <ca_critical>}
    summary: the CA of <name> expires soon or has expired
    description: "The CA certificate of <name> {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else
      }}has expired{{ end }}. With an expired CA, all connections between members and clients fail. Replace it:
      rotate-ca <name>."
  - alert: EtcdClockDrift
    expr: abs(etcd_flows_clock_offset_seconds{<flows>}
      - on (cluster) group_left () quantile by (cluster) (0.5, etcd_flows_clock_offset_seconds{<flows>}))
      - etcd_flows_clock_error_seconds{<flows>} > <clock_offset>
    for: 0m
    severity: warning
    summary: the clock of {{ $labels.member }} of <name> is off
    description: The clock of {{ $labels.member }} is at least {{ $value | humanizeDuration }} off the median of all
      members' clocks. Leases, certificates and logs depend on it.
  - alert: EtcdDiskFull
    expr: etcd_flows_data_disk_free_bytes{<flows>} < <low_free>
    for: 0m
    severity: critical
    summary: the disk of {{ $labels.member }} of <name> is nearly full
    description: "{{ $value | humanize1024 }}B are free for the data of {{ $labels.member }}; etcd exits when it can't
      write its log."
  - alert: EtcdDiskFull
    # The 2-hour trend shows quickly that space was freed, while the 6-hour trend still contains the earlier decline.
    expr: predict_linear(etcd_flows_data_disk_free_bytes{<flows>}[6h], 86400) < 0
      and predict_linear(etcd_flows_data_disk_free_bytes{<flows>}[2h], 86400) < 0
    for: 1h
    severity: warning
    summary: the disk of {{ $labels.member }} of <name> will be full within a day
    description: The disk with the data of {{ $labels.member }} will be full within a day if it fills up as in the last
      six hours.
  - alert: EtcdFlowsSilent
    expr: absent(etcd_flows_member_seen_timestamp_seconds{<flows>})
    for: 2h
    severity: warning
    summary: no metrics from check-cluster about <name>
    description: "Prometheus gets no metrics from check-cluster about <name>: alerts about its certificates, clocks,
      disks and backups can't fire. check-cluster runs every hour where `etcd-flows serve` or a worker runs."
  - alert: EtcdFlowsStale
    # check-cluster runs every hour; of three runs, one may fail and one may be late.
    expr: time() - etcd_flows_store_read_timestamp_seconds{<flows>} > 10800
      or time() - etcd_flows_member_seen_timestamp_seconds{<flows>} > 10800
    for: 5m
    severity: warning
    summary: metrics about <name> are outdated
    description: "{{ with $labels.store }}Store {{ . }}{{ end }}{{ with $labels.member }}The host of {{ . }}{{ end }}
      was last checked {{ $value | humanizeDuration }} ago; check-cluster does it every hour where `etcd-flows serve` or
      a worker runs."

watchdog:
  - alert: EtcdWatchdog
    # check-cluster runs every hour. A cluster that it has never checked has only Prometheus to depend on.
    expr: label_replace(vector(1), "cluster", "<name>", "", "") unless on() (
      time() - etcd_flows_heartbeat_timestamp_seconds{<flows>} > 5400
      or (etcd_flows_heartbeat_withheld_timestamp_seconds{<flows>} unless etcd_flows_heartbeat_timestamp_seconds{<flows>}))
    for: 0m
    severity: none
    summary: alerts about <name> are evaluated
    description: "This alert fires while all is well. Send it to an outside heartbeat service, which notifies you when
      it stops: then Prometheus, Alertmanager or their host is down, or the cluster is no longer checked and backed up."
