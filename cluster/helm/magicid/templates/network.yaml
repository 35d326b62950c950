{{- if .Values.networkPolicy.enabled }}
{{- $policy := .Values.networkPolicy }}
{{- $hasKubeRay := ne .Values.mode "one-machine" }}
{{- $hasIstio := eq .Values.ingress.type "istio" }}
{{- $allPods := include "magicid.selector" (list .) }}
{{- $rayNodes := $hasKubeRay | ternary (include "magicid.selector" (list . "ray.io/is-ray-node" "yes")) $allPods }}
{{- $heads := include "magicid.selector" (list . "ray.io/node-type" "head") }}
{{- $submitters := include "magicid.selector" (list . "ray.io/originated-from-crd" "RayJob") }}
{{- $endpoint := include "magicid.selector" (list . "app.kubernetes.io/component" "serve") }}
{{- $publicGateway := printf "{matchLabels: {gateway.networking.k8s.io/gateway-name: %s-door}}" .Release.Name }}
{{- $innerGateway := printf "{matchLabels: {gateway.networking.k8s.io/gateway-name: %s-gateway}}" .Release.Name }}
{{- $outside := "ipBlock: {cidr: 0.0.0.0/0, except: [169.254.169.254/32]}" }}
# Denies all traffic that no other policy lists. This requires a network plugin that enforces NetworkPolicy.
{{ include "magicid.policy" (list . "deny" $allPods) }}
  policyTypes: [Ingress, Egress]
---
# Lets all pods reach DNS and outside services. The instance metadata service is blocked, because it returns the node's
# credentials.
{{ include "magicid.policy" (list . "outside" $allPods) }}
  policyTypes: [Egress]
  egress:
    {{- include "magicid.dnsRule" . | nindent 4 }}
    - to:
        - {{ $outside }}
      ports:
        - {protocol: TCP, port: 443}  # S3, models, webhooks, a moderation service
        - {protocol: TCP, port: 6443}  # the API server on some clusters
        - {protocol: TCP, port: 4318}  # traces to a collector (OTLP over HTTP)
    {{- $ports := toStrings $policy.egressPorts }}
    {{- range concat (values .Values.env) (values (omit .Values.settings "database" "public_url" "allowed_origins")) }}
      {{- $ports = append $ports (include "magicid.port" (toString .)) }}
    {{- end }}
    {{- with $ports | compact | uniq | sortAlpha }}
    - to:  # the services that the values name, inside or outside the cluster
        - namespaceSelector: {}
        - {{ $outside }}
      ports:
        {{- range . }}
        - {protocol: TCP, port: {{ . }}}
        {{- end }}
    {{- end }}
---
# Lets Ray nodes get credentials from EKS Pod Identity, and send traces. IAM roles for service accounts need port 443.
{{ include "magicid.policy" (list . "ray-services" $rayNodes) }}
  policyTypes: [Egress]
  egress:
    - to:
        - ipBlock: {cidr: 169.254.170.23/32}
      ports: [{protocol: TCP, port: 80}]
    {{- with $policy.monitoringNamespace }}
    - to:
        - {{ include "magicid.namespacePeer" . }}
      ports: [{protocol: TCP, port: 4318}]
    {{- end }}

{{- with $policy.monitoringNamespace }}
---
# Lets Prometheus scrape the endpoint's /metrics, and the metrics of Ray, its autoscaler and its dashboard.
{{ include "magicid.policy" (list $ "metrics" $rayNodes) }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - {{ include "magicid.namespacePeer" . }}
      ports:
        {{- range $hasKubeRay | ternary (list 8000 8080 44217 44227) (list 8000) }}
        - {protocol: TCP, port: {{ . }}}
        {{- end }}
{{- end }}

{{- if $hasKubeRay }}
---
# Allows all ports between Ray nodes, whose processes choose their own. The rule spans the clusters, so it also lets the
# endpoint submit enrolment's job to the training head.
{{ include "magicid.policy" (list . "ray-nodes" $rayNodes) }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector: {{ $rayNodes }}
  egress:
    - to:
        - podSelector: {{ $rayNodes }}
---
# Lets the heads' autoscalers reach the API server. The rule names no peers, because in Cilium no ipBlock matches it.
{{ include "magicid.policy" (list . "api-server" $heads) }}
  policyTypes: [Egress]
  egress:
    - ports: [{protocol: TCP, port: 443}, {protocol: TCP, port: 6443}]
---
# Lets KubeRay and RayJob submitters reach the dashboard, which accepts jobs. Users connect with `kubectl port-forward`.
{{ include "magicid.policy" (list . "dashboard" $heads) }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - {{ include "magicid.namespacePeer" $policy.operatorNamespace }}
        - podSelector: {{ $submitters }}
      ports: [{protocol: TCP, port: 8265}]
---
{{ include "magicid.policy" (list . "submitter" $submitters) }}
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector: {{ $heads }}
      ports: [{protocol: TCP, port: 8265}]
{{- end }}

{{- /* A rule without peers would admit everyone. */}}
{{- if or (eq .Values.mode "cluster") $policy.clientNamespaces $policy.clientCidrs }}
---
# Admits the API's clients. To use your own gateway, add its namespace here (networkPolicy.clientNamespaces).
{{ include "magicid.policy" (list . "endpoint" $endpoint) }}
  policyTypes: [Ingress]
  ingress:
    - from:
        {{- if $hasKubeRay }}
        - {{ include "magicid.namespacePeer" $policy.operatorNamespace }}  # checks the head's proxy
        {{- end }}
        {{- if $hasIstio }}
        - podSelector: {{ $innerGateway }}
        {{- end }}
        {{- range $policy.clientNamespaces }}
        - {{ include "magicid.namespacePeer" . }}
        {{- end }}
        {{- range $policy.clientCidrs }}
        - ipBlock: {cidr: {{ quote . }}}
        {{- end }}
      ports: [{protocol: TCP, port: 8000}]
{{- end }}

{{- with $port := include "magicid.port" (.Values.settings.database | default "") }}
---
# Lets the endpoint reach PostgreSQL, inside or outside the cluster.
{{ include "magicid.policy" (list $ "database-clients" $endpoint) }}
  policyTypes: [Egress]
  egress:
    - to:
        - namespaceSelector: {}
        - {{ $outside }}
      ports: [{protocol: TCP, port: {{ $port }}}]
{{- if $.Values.dedicatedNamespace }}
{{- $postgres := "{matchLabels: {app.kubernetes.io/name: postgresql}}" }}
---
# A PostgreSQL server in this namespace is subject to the policy `deny` too. This admits the endpoint and replication.
# If an operator manages the server, add a policy for the ports that the operator needs.
{{ include "magicid.policy" (list $ "database" $postgres) }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector: {{ $endpoint }}
        - podSelector: {{ $postgres }}
      ports: [{protocol: TCP, port: {{ $port }}}]
  egress:
    - to:
        - podSelector: {{ $postgres }}
      ports: [{protocol: TCP, port: {{ $port }}}]
{{- end }}
{{- end }}

{{- if $hasIstio }}
---
# External traffic enters through the public gateway, which terminates TLS.
{{ include "magicid.policy" (list . "door" $publicGateway) }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports:
        - {protocol: TCP, port: 443}
        - {protocol: TCP, port: 15021}  # health checks from load balancers
  egress:
    - to:
        - podSelector: {{ $innerGateway }}
      ports: [{protocol: TCP, port: 80}]
    {{- include "magicid.istioRules" . | nindent 4 }}
---
# It continues to KubeRay's gateway, which splits requests between two versions during an upgrade.
{{ include "magicid.policy" (list . "gateway" $innerGateway) }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector: {{ $publicGateway }}
      ports: [{protocol: TCP, port: 80}]
  egress:
    - to:
        - podSelector: {{ $endpoint }}
      ports: [{protocol: TCP, port: 8000}]
    {{- include "magicid.istioRules" . | nindent 4 }}
{{- end }}
{{- end }}
