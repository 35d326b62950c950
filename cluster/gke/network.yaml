# An addition to ../kuberay/network.yaml for GKE node pools with Workload Identity, where GKE's own server answers at
# the metadata address and returns the pod's credentials.
#
# Do not apply this file anywhere else. On other nodes, that address returns the credentials of the node.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gke-workload-identity
  namespace: magicid
spec:
  podSelector:
    matchLabels: {ray.io/is-ray-node: "yes"}
  policyTypes: [Egress]
  egress:
    - to:
        - ipBlock: {cidr: 169.254.169.254/32}  # with Dataplane V2
      ports:
        - {protocol: TCP, port: 80}
    - to:
        - ipBlock: {cidr: 169.254.169.252/32}  # without Dataplane V2
      ports:
        - {protocol: TCP, port: 988}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gke-cloud-dns
  namespace: magicid
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
    - to:
        - ipBlock: {cidr: 169.254.169.254/32}  # the resolver of a cluster that uses Cloud DNS
      ports:
        - {protocol: UDP, port: 53}
        - {protocol: TCP, port: 53}
