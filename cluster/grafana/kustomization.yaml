# Packages the dashboards as a ConfigMap for the Grafana sidecar of kube-prometheus-stack. Apply it with `kubectl apply
# -k cluster/grafana`. For Grafana without Kubernetes, see provisioning/.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: monitoring
configMapGenerator:
  - name: magicid-dashboards
    files:
      - fleet.json
      - magicid.json
    options:
      labels: {grafana_dashboard: "1"}  # the sidecar loads ConfigMaps with this label
      disableNameSuffixHash: true  # updates one ConfigMap in place, which the sidecar detects
