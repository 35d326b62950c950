# OpenShift, which gives each project its own UID and group, with MIG instances of 40 GB and CephFS.
image:
  repository: registry.example.com/magicid
settings:
  recipe: wan22-5b
  database: postgresql+psycopg://magicid@postgres.databases/magicid
workers:
  - name: mig
    size: {cpu: 8, memory: 64Gi, nvidia.com/mig-3g.40gb: 1}
    training: 6
    serving: 2
models: {size: 300Gi, storageClass: cephfs, download: true}  # `download` accepts the models' licences (docs/recipes.md)
runs: {size: 1Ti, storageClass: cephfs}
podTemplate:
  spec:
    securityContext: {runAsUser: null, fsGroup: null}
ingress:
  type: ingress
  className: openshift-default
  host: magicid.apps.example.com
networkPolicy:
  clientNamespaces: [openshift-ingress]
