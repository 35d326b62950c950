{{/* The start of a NetworkPolicy. Arguments: the root context, the name and the selector of its pods. */}}
{{- define "magicid.policy" -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "magicid.metadata" (list (first .) (print (include "magicid.prefix" (first .)) (index . 1))) }}
spec:
  podSelector: {{ index . 2 }}
{{- end }}

{{- define "magicid.namespacePeer" -}}
namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote . }}}}
{{- end }}

{{/* The rule names no peers, because DNS may be a pod, a node's cache or the cloud's. OpenShift's pods use port 5353. */}}
{{- define "magicid.dnsRule" -}}
- ports: [{protocol: UDP, port: 53}, {protocol: TCP, port: 53}, {protocol: UDP, port: 5353}, {protocol: TCP, port: 5353}]
{{- end }}

{{/* The egress rules of an Istio gateway, whose pods do not have the release's label. */}}
{{- define "magicid.istioRules" -}}
- to:
    - {{ include "magicid.namespacePeer" "istio-system" }}  # for certificates and routes
  ports: [{protocol: TCP, port: 15012}]
{{ include "magicid.dnsRule" . }}
{{- end }}
