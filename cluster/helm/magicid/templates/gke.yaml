{{- if and .Values.networkPolicy.enabled .Values.networkPolicy.gkeWorkloadIdentity }}
{{- $allPods := include "magicid.selector" (list .) }}
{{- $rayNodes := eq .Values.mode "one-machine" | ternary $allPods (include "magicid.selector" (list . "ray.io/is-ray-node" "yes")) }}
# On GKE node pools with Workload Identity, GKE's own server responds at the metadata address with the pod's
# credentials. Do not apply this anywhere else. On other nodes, that address returns the credentials of the node.
{{ include "magicid.policy" (list . "gke-workload-identity" $rayNodes) }}
  policyTypes: [Egress]
  egress:
    - to:
        - ipBlock: {cidr: 169.254.169.254/32}  # with Dataplane V2
      ports: [{protocol: TCP, port: 80}]
    - to:
        - ipBlock: {cidr: 169.254.169.252/32}  # without Dataplane V2
      ports: [{protocol: TCP, port: 988}]
{{- end }}
