# Makes Prefect's template for jobs in Kubernetes fit for etcd-flows: its image, without root, with SSH keys and secrets.
.variables.properties.image.default = $image
| .variables.properties.namespace.default = "etcd-flows"
| .variables.properties.finished_job_ttl.default = 86400    # seconds; otherwise, finished jobs are never deleted
| .job_configuration.job_manifest.spec.template.spec |= (
    .securityContext = {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
  | .volumes = [{name: "ssh", secret: {secretName: "etcd-flows-ssh", defaultMode: 288}}]    # 0440
  | .containers[0] += {
      envFrom: [{secretRef: {name: "etcd-flows-secrets"}}],
      volumeMounts: [{name: "ssh", mountPath: "/home/etcd-flows/.ssh", readOnly: true}]
    }
  )
