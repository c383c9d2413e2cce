# The documentation as a site. `make docs` builds it with Zensical, the successor of MkDocs Material.
site_name: etcd-flows
site_description: Prefect flows that bootstrap, monitor, back up and restore etcd
docs_dir: site-source  # in build/, where site.py copies the pages and this file
site_dir: site
extra_css: [site.css]
extra_javascript: [mermaid.min.js]  # draws the diagrams; without this copy, the theme loads it from a CDN

theme:
  font: false  # no requests to Google
  features: [navigation.sections, navigation.footer, content.code.copy, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

markdown_extensions:
  - tables
  - sane_lists
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}

nav:
  - Overview: README.md
  - Cluster down?: docs/restore.md
  - Tutorial: docs/tutorial.md
  - Glossary: docs/glossary.md
  - All pages: docs/README.md
  - How-to guides:
      - kubeadm, k3s, rke2: docs/existing-clusters.md
      - Backups: docs/backups.md
      - Stores: docs/stores.md
      - S3 and another machine: docs/offsite.md
      - Restores in detail: docs/restore-details.md
      - Undo a mistake: docs/point-in-time.md
      - etcd won't start: docs/etcd-wont-start.md
      - Total loss: docs/total-loss.md
      - Lost control plane: docs/kubernetes-total-loss.md
      - Kubernetes: docs/kubernetes.md
      - Patroni: docs/patroni.md
      - Monitoring: docs/monitoring.md
      - Upgrades: docs/upgrades.md
      - Your company's CA: docs/company-ca.md
      - UI, schedules and API: docs/automation.md
      - Run it as a service: docs/operations.md
      - Containers: docs/containers.md
      - Backups as a CronJob: docs/cronjob.md
      - Without internet access: docs/offline.md
      - Your own flows: docs/prefect.md
      - prefect deploy: deployments/README.md
  - Reference:
      - Flows:
          - All flows: docs/flows/README.md
          - docs/flows/preflight-cluster.md
          - docs/flows/bootstrap-cluster.md
          - docs/flows/adopt-cluster.md
          - docs/flows/destroy-cluster.md
          - docs/flows/add-member.md
          - docs/flows/remove-member.md
          - docs/flows/replace-member.md
          - docs/flows/upgrade-cluster.md
          - docs/flows/maintain-cluster.md
          - docs/flows/renew-certificates.md
          - docs/flows/rotate-ca.md
          - docs/flows/check-cluster.md
          - docs/flows/enable-monitoring.md
          - docs/flows/snapshot-backup.md
          - docs/flows/continuous-backup.md
          - docs/flows/verify-snapshots.md
          - docs/flows/prune-snapshots.md
          - docs/flows/restore-drill.md
          - docs/flows/disaster-restore.md
          - docs/flows/restore-keys.md
          - docs/flows/prune-data-dirs.md
      - Cluster file: docs/cluster-file.md
      - Diagnoses: docs/diagnoses.md
      - Alerts: docs/alerts.md
      - Events: docs/events.md
      - JSON output: docs/json.md
      - Screenshots of the UI: docs/ui.md
      - Performance: docs/performance.md
      - Sizes and limits: docs/sizes.md
      - Tested platforms: docs/platforms.md
      - Stable and experimental: docs/stability.md
      - Known defects: docs/known-defects.md
      - Changelog: CHANGELOG.md
  - Explanation:
      - Architecture: docs/architecture.md
      - Design rules: docs/design.md
      - Security: SECURITY.md
      - Comparison: docs/comparison.md
      - Contributing: CONTRIBUTING.md
