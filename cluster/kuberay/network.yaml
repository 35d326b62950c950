# Network policies for the namespace. All traffic that is not listed here is denied. This requires a network plugin that
# enforces NetworkPolicy, such as Calico, Cilium or the VPC CNI with policies enabled. The Ray token protects the ports
# that these rules open.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: deny
  namespace: magicid
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
---
# Allows all ports between Ray nodes, because the GCS, raylets, object transfer and workers choose their own ports.
# The rule spans the namespace's clusters, so it also lets the endpoint submit enrolment's training job to the Jobs API
# (port 8265) on the head of cluster.yaml. If you narrow the rule to one cluster, keep that path open.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ray-nodes
  namespace: magicid
spec:
  podSelector:
    matchLabels: {ray.io/is-ray-node: "yes"}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {ray.io/is-ray-node: "yes"}
  egress:
    - to:
        - podSelector:
            matchLabels: {ray.io/is-ray-node: "yes"}
---
# Lets the KubeRay operator and RayJob submitters reach the dashboard, which accepts jobs. Users connect with `kubectl
# port-forward`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: dashboard
  namespace: magicid
spec:
  podSelector:
    matchLabels: {ray.io/node-type: head}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: kuberay-system}  # where KubeRay's operator runs
        - podSelector:
            matchLabels: {ray.io/originated-from-crd: RayJob}
      ports:
        - {protocol: TCP, port: 8265}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: submitter
  namespace: magicid
spec:
  podSelector:
    matchLabels: {ray.io/originated-from-crd: RayJob}
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector:
            matchLabels: {ray.io/node-type: head}
      ports:
        - {protocol: TCP, port: 8265}
---
# External traffic enters through the public gateway (gateway.yaml), which terminates TLS. It continues to KubeRay's
# gateway, which splits requests between two versions during an upgrade.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: door
  namespace: magicid
spec:
  podSelector:
    matchLabels: {gateway.networking.k8s.io/gateway-name: magicid-door}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports:
        - {protocol: TCP, port: 443}
        - {protocol: TCP, port: 15021}  # health checks from load balancers
  egress:
    - to:
        - podSelector:
            matchLabels: {gateway.networking.k8s.io/gateway-name: magicid-gateway}
      ports:
        - {protocol: TCP, port: 80}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gateway
  namespace: magicid
spec:
  podSelector:
    matchLabels: {gateway.networking.k8s.io/gateway-name: magicid-gateway}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {gateway.networking.k8s.io/gateway-name: magicid-door}
      ports:
        - {protocol: TCP, port: 80}
  egress:
    - to:
        - podSelector:
            matchLabels: {app.kubernetes.io/component: serve}
      ports:
        - {protocol: TCP, port: 8000}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gateways-control
  namespace: magicid
spec:
  podSelector:
    matchExpressions:
      - {key: gateway.networking.k8s.io/gateway-name, operator: Exists}
  policyTypes: [Egress]
  egress:
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: istio-system}  # istiod supplies certificates and routes
      ports:
        - {protocol: TCP, port: 15012}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: endpoint
  namespace: magicid
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/component: serve}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {gateway.networking.k8s.io/gateway-name: magicid-gateway}
        - namespaceSelector:
            # the operator checks the head's proxy before routing to it
            matchLabels: {kubernetes.io/metadata.name: kuberay-system}
      ports:
        - {protocol: TCP, port: 8000}
---
# Lets Prometheus scrape Ray's metrics on every node, the autoscaler and dashboard on the head, and the endpoint's
# /metrics on port 8000.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: metrics
  namespace: magicid
spec:
  podSelector:
    matchLabels: {ray.io/is-ray-node: "yes"}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {protocol: TCP, port: 8080}
        - {protocol: TCP, port: 44217}
        - {protocol: TCP, port: 44227}
        - {protocol: TCP, port: 8000}
---
# Lets the endpoint reach a PostgreSQL server in any namespace of this cluster, if the server's pods have this label.
# The policy `outside` covers a server outside the cluster.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: database-clients
  namespace: magicid
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/component: serve}
  policyTypes: [Egress]
  egress:
    - to:
        - namespaceSelector: {}
          podSelector:
            matchLabels: {app.kubernetes.io/name: postgresql}
      ports:
        - {protocol: TCP, port: 5432}
---
# A PostgreSQL server in this namespace is subject to the policy `deny` too. This admits the endpoint and replication.
# If an operator manages the server, add the ports that the operator needs.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: database
  namespace: magicid
spec:
  podSelector: &postgres
    matchLabels: {app.kubernetes.io/name: postgresql}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/component: serve}
        - podSelector: *postgres
      ports:
        - {protocol: TCP, port: 5432}
  egress:
    - to:
        - podSelector: *postgres
      ports:
        - {protocol: TCP, port: 5432}
---
# Lets Ray nodes get their role's credentials from EKS Pod Identity, and send traces to a collector in the namespace
# `monitoring`. IAM roles for service accounts need only port 443. For GKE Workload Identity, see ../gke/network.yaml.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ray-services
  namespace: magicid
spec:
  podSelector:
    matchLabels: {ray.io/is-ray-node: "yes"}
  policyTypes: [Egress]
  egress:
    - to:
        - ipBlock: {cidr: 169.254.170.23/32}
      ports:
        - {protocol: TCP, port: 80}
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {protocol: TCP, port: 4318}
---
# Lets all pods reach DNS, and services outside the cluster on the ports below. The instance metadata service is
# blocked, because it returns the node's credentials and the pods have their own role. In Cilium, ipBlock does not match
# addresses inside the cluster, so the head also needs a CiliumNetworkPolicy with `toEntities: [kube-apiserver]`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: outside
  namespace: magicid
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: kube-system}
        - ipBlock: {cidr: 169.254.20.10/32}  # NodeLocal DNSCache
      ports:
        - {protocol: UDP, port: 53}
        - {protocol: TCP, port: 53}
    - to:
        - ipBlock: {cidr: 0.0.0.0/0, except: [169.254.169.254/32]}
      ports:
        - {protocol: TCP, port: 443}   # S3, webhooks, a moderation service; the API server on most clouds
        - {protocol: TCP, port: 6443}  # the API server on other clusters
        - {protocol: TCP, port: 5432}  # PostgreSQL
        - {protocol: TCP, port: 4318}  # traces to a collector (OTLP over HTTP)
