# Every key that a cluster file can have. Values shown are the defaults, except those marked "example".
# Values may contain ${NAME} or ${NAME:-default} from the environment. Secrets are never written here, only where to find
# them: env:NAME, file:/path, block:type/name. Relative paths start from this file's directory.

name: full                              # becomes part of paths, tokens and metrics

hosts:
  - name: etcd-01                       # member name
    address: 10.0.0.11                  # what clients connect to: IP address or DNS name
    peer_address: 172.16.0.11           # example: peer traffic on its own network; default: address
    listen_address: 10.0.0.11           # bound for clients; default: address if it is an IP address, else all
    peer_listen_address: 172.16.0.11    # bound for peers; default: peer_address if set, else listen_address
    client_port: 2379
    peer_port: 2380
    metrics_port: 2381
    metrics_address: 10.9.0.11          # example: metrics are served there and on loopback; default: listen_address, else address
    labels: {site: ams, rack: r12}      # example: your own notes
    connection: ssh                     # or local: the machine that the flow runs on
    service: systemd                    # or supervisor: no root needed (demo)
    data_dir: /mnt/nvme/etcd            # example: this host's own; default: etcd.data_dir
    ssh: {address: 192.0.2.11}          # example: logins on another network; each key overrides the one in the ssh section below

  - name: etcd-02
    address: 10.0.0.12
    peer_address: 172.16.0.12
    ssh:
      host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIDtEpErAyEFzCoXrEqNCBQB0rGRL0BLtDQfBqTEw3WUi  # example: pinned

  - name: etcd-03
    address: etcd-03.example.com        # example of a DNS name; etcd then listens on all addresses
    service: supervisor                 # example
    prefix: /srv/member-3               # example: put before every path on this host; needs service: supervisor
    metrics_address: 10.9.0.13          # needed where address is a name and the file has a monitoring section
    ssh: {alias: etcd-03.prod}          # example: log in with the program ssh and ~/.ssh/config, as for a ProxyCommand

ssh:                                    # how to log in; a host's own ssh section takes precedence
  user: ubuntu                          # example; default: root
  port: 22
  key: ~/.ssh/id_ed25519                # example; default: the agent and the keys in ~/.ssh
  key_passphrase: env:SSH_KEY_PASSPHRASE        # example; default: none
  agent: true                           # the ssh-agent and the keys in ~/.ssh may be used
  password: file:/run/secrets/ssh-password      # example; default: none
  sudo: auto                            # or none
  sudo_password: block:secret/etcd-sudo         # example; default: none (NOPASSWD)
  host_keys: known_hosts                # or accept-new: trust on first use
  known_hosts: ~/.ssh/known_hosts
  connect_timeout: 10                   # seconds
  jump:                                 # example: through a bastion; default: directly
    address: bastion.example.com
    port: 22
    user: ops                           # default: as for the hosts
    key: ~/.ssh/ops                     # default: the agent and the keys in ~/.ssh
    password: env:BASTION_PASSWORD      # default: none
    host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIDtEpErAyEFzCoXrEqNCBQB0rGRL0BLtDQfBqTEw3WUi
    jump: {address: outer.example.com}  # a bastion before the bastion

etcd:
  version: 3.7.5                        # example; default: what the cluster runs, for a new one the newest 3.7
  release:
    source: official                    # or an http(s) mirror, a directory, a tarball
    sha256:                             # example; default: the SHA256SUMS next to each tarball
      3.7.5: 0a1b2c3d4e5f60718293a4b5c6d7e8f90a1b2c3d4e5f60718293a4b5c6d7e8f9
    cache: ~/.cache/etcd-flows
  user: etcd
  install_dir: /opt/bin
  pki_dir: /etc/etcd/pki
  config_dir: /etc/etcd
  data_dir: /var/lib/etcd
  quota: 8GiB                           # database size at which writes are refused
  auto_compaction: {mode: periodic, retention: 8h}  # or mode: revision with a number
  heartbeat_ms: 100                     # about the round trip between members, at least 100
  election_ms: 1000                     # ten heartbeats
  snapshot_count: 10000                 # example; default: etcd's own for that version
  tls_min_version: TLS1.2               # or TLS1.3
  corruption_checks: true
  log_level: info                       # debug, info, warn, error
  memory_low: 200M                      # protected from reclaim by systemd
  extra: {ETCD_MAX_REQUEST_BYTES: 10485760}  # example: further settings, passed on as they are
  start_timeout: 120                    # seconds until a member must be healthy

pki:
  state_dir: ../state/full              # example; default: $XDG_STATE_HOME/etcd-flows/full
  shared: false                         # true: several workers share CA and keys through Prefect
  ca_key: operator                      # or hosts: also on every member
  passphrase: env:ETCD_CA_PASSPHRASE    # example; default: none
  key_type: ec-p256                     # rsa-2048, rsa-3072, rsa-4096
  ca_days: 3650
  leaf_days: 365
  extra_sans: [etcd.example.com, 10.0.0.10]  # example: load balancers

clients:                                # example; default: none, etcd's users are not managed
  patroni: {prefixes: [/service/], password: env:PATRONI_ETCD_PASSWORD}
  kube-apiserver: {admin: true}
  dashboards: {prefixes: [/service/], read_only: true}

snapshots:
  schedule: "H H/6 * * *"               # cron, UTC; H is derived from the name
  stores:                               # example: each gets every snapshot; default: none, no backups
    - name: local
      directory: /srv/backups
      retention: {max_age: 7d}          # example; other keys are as in `retention` below
    - name: offsite
      s3:
        bucket: etcd-backups
        prefix: clusters/               # example; default: none
        endpoint: https://s3.example.com        # example; default: AWS
        region: us-east-1
        ca: /etc/ssl/s3-ca.crt          # example; default: the CAs that this machine trusts
        style: auto                     # or path, virtual
        access_key: env:BACKUP_ACCESS_KEY       # example; default: as boto3 finds it
        secret_key: env:BACKUP_SECRET_KEY
        session_token: env:BACKUP_SESSION_TOKEN
        server_side_encryption: aws:kms # example; default: none; or AES256, aws:kms:dsse
        kms_key: alias/etcd-backups     # example; default: the key that AWS manages
        storage_class: STANDARD_IA      # example; default: the bucket's
        tags: {team: platform}          # example
        lock: governance                # example; default: none; or compliance
        lock_for: 14d
    - name: cloud
      s3: {bucket: etcd-backups-2, profile: backup}  # example: credentials from ~/.aws
    - name: azure
      azure:
        account: acmebackups
        container: etcd-backups
        prefix: clusters/               # example; default: none
        endpoint: https://acmebackups.blob.core.windows.net
        ca: /etc/ssl/proxy-ca.crt       # example; default: the CAs that this machine trusts
        account_key: env:BACKUP_ACCOUNT_KEY     # example; default: a managed identity, or `az login`
    - name: azure-2
      azure: {account: acmearchive, container: etcd-backups, sas_token: env:BACKUP_SAS_TOKEN}
  compression: auto                     # or zstd, none
  encryption:                           # or `none`; S3 and Azure get no data until you have chosen
    recipients: []                      # [age1...], as `age-keygen -y FILE` prints it; default: that of `identity`
    identity: file:/run/secrets/age-key # example: only for those who read snapshots
    copied_keys: []                     # [age1...]: of these secret keys, you have a copy in a safe place
  signing:
    trusted_keys: []                    # [ed25519:...] of all your machines; each prints the line to add
    private_key: file:/run/secrets/snapshot-signing.key  # example; default: made in pki.state_dir
  kubernetes_keys: false                # example; default: with kubeadm, its CAs and keys are stored, encrypted
  verify: stored                        # or opened
  verify_schedule: "H H * * *"          # when stored backups are verified; cron, UTC
  continuous: {interval: 10s, keep: 7d} # example: changes between snapshots; default: none are stored
  retention: {last: 12, hourly: 24, daily: 14, weekly: 8, monthly: 12, max_age: 1y, min_verified: 2}  # example: hourly, max_age

drill:
  schedule: "H H * * 0"                 # when to run drills; cron, UTC
  rto: 15m                              # example: how long a restore may take; default: none
  machine: 10.0.0.31                    # example; local (the default), or a machine that runs no member
  ssh: {user: drill}                    # example; overrides the top-level ssh; no sudo unless set here
  directory: /var/tmp                   # on that machine; needs free space for twice the database

retries:                                # after temporary errors; a task ends at whichever limit comes first
  attempts: 10
  delays: [1, 2, 4, 8, 15]              # seconds; the last value is repeated
  outage_timeout: 100                   # seconds, for a host or a bucket that has responded in this run
  timeout: 8                            # seconds, for all else, such as a host that was down from the start

maintenance:
  schedule: "30 2 * * 6"                # example: when databases are defragmented, which restarts members; default: never
  before_restart: systemctl stop kube-apiserver    # example: before a flow restarts a single member; default: none
  after_restart: systemctl start kube-apiserver    # example: once it serves again; default: none

restore:                                # example; default: nothing is done to clients
  before_stop:                          # one after the other; one that fails stops the restore
    - name: stop-apiserver
      machine: 10.0.0.21                # local (the default), a host in this file, or any machine
      ssh: {user: ubuntu}               # example; overrides the top-level ssh
      command: systemctl stop kube-apiserver
      timeout: 60
      secrets: {TOKEN: env:DEPLOY_TOKEN}        # example: environment variables, by reference
  after_verification:
    - {name: start-apiserver, machine: 10.0.0.21, command: systemctl start kube-apiserver}

receivers:                              # example: who is notified; default: nobody
  - name: hook
    severity: info                      # the least severe alerts that it gets; default: warning
    webhook: {url: https://alerts.example.com/, token: env:ALERT_TOKEN}
  - name: secret-hook
    webhook: {secret_url: env:ALERT_HOOK}
  - name: alive
    heartbeat: true                     # an outside service that notices when alerts stop
    webhook: {secret_url: env:HEARTBEAT_URL}
  - name: duty
    pagerduty: {key: env:PAGERDUTY_KEY, url: https://events.pagerduty.com/v2/enqueue}
  - name: genie
    opsgenie: {key: env:OPSGENIE_KEY, url: https://api.opsgenie.com/}
  - name: chat
    slack: {url: env:SLACK_URL, channel: "#etcd"}
  - name: mail
    severity: critical
    email:
      to: oncall@example.com
      sender: etcd@example.com
      server: mail.example.com:587
      user: etcd
      password: env:SMTP_PASSWORD
      tls: true

repair: prepared                        # or automatic: the service replaces a member that has lost its data, without approval

monitoring:                             # example; default: none, metrics on loopback only
  metrics:
    scheme: http                        # or https: with a client certificate
    detail: basic                       # or extensive
  runbooks: https://wiki.example.com/etcd-alerts   # example; default: a page that Prometheus serves
  host:                                 # example: where enable-monitoring installs; default: none
    machine: 10.0.0.21                  # or a host in this file, or local
    ssh: {user: ubuntu}                 # example; overrides the top-level ssh
    listen_address: 127.0.0.1
  prometheus:
    version: 3.13.7
    release: {source: official}         # or a mirror's URL, a directory, a tarball
    port: 9090
    external_url: https://prometheus.example.com/    # example: for links in alerts
    interval: 15s
    retention_time: 30d
    retention_size: 20GiB               # example; default: no limit
  alertmanager:
    version: 0.35.1
    release: {source: official}
    port: 9093
    external_url: https://alerts.example.com/        # example
    group_wait: 30s
    group_interval: 5m
    repeat_interval: 4h
  node_exporter:                        # exports the flows' metrics: backups, drills, restores
    version: 1.13.1
    release: {source: official}
    port: 9100
  grafana:                              # or false, if you have your own
    version: 12.4.14
    release: {source: official}
    port: 3000
    external_url: https://grafana.example.com/       # example
    password: env:GRAFANA_PASSWORD      # example; default: generated, and kept in the state directory
  rules: [./team.rules.yml]             # example: your own rule files
  textfile_directory: /var/lib/prometheus/node-exporter  # example: for your own Prometheus; default: none
  textfile_target: 127.0.0.1:9100       # where your Prometheus finds the node_exporter that reads it
  alerts:
    backup_age: 9h                      # default: 1.5 times the schedule's interval, which is 6h here
    drill_age: 35d
    patience: 1                         # factor for the time that a condition must last before an alert fires
