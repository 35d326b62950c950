{{- $ingress := .Values.ingress }}
{{- /* A selfie video may take 900 s to arrive, and up to 2400 s to be decoded in a full queue. */}}
{{- $requestSeconds := "3300" }}
{{- if eq $ingress.type "ingress" }}
{{- $photoBytes := include "magicid.setting" (list . "max_photo_bytes") }}
{{- $videoBytes := include "magicid.setting" (list . "max_video_bytes") }}
{{- $bodyBytes := max $photoBytes $videoBytes | toString }}
{{- $uploads := dict
  "nginx.ingress.kubernetes.io/proxy-body-size" $bodyBytes
  "nginx.ingress.kubernetes.io/proxy-request-buffering" "off"
  "nginx.ingress.kubernetes.io/proxy-read-timeout" $requestSeconds
  "nginx.ingress.kubernetes.io/proxy-send-timeout" $requestSeconds
  "nginx.org/client-max-body-size" $bodyBytes
  "nginx.org/proxy-read-timeout" (print $requestSeconds "s")
  "haproxy.org/timeout-server" (print $requestSeconds "s")
}}
{{- $httpsOnly := dict
  "traefik.ingress.kubernetes.io/router.tls" "true"
  "nginx.ingress.kubernetes.io/ssl-redirect" "true"
  "haproxy.org/ssl-redirect" "true"
  "kubernetes.io/ingress.allow-http" "false"
}}
# The annotations let large uploads pass, and keep the API off plain HTTP. Each controller ignores those of the others.
apiVersion: networking.k8s.io/v1
kind: Ingress
{{ include "magicid.metadata" (list . .Release.Name) }}
  annotations: {{- mergeOverwrite $uploads $httpsOnly $ingress.annotations | toYaml | nindent 4 }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ . }}
  {{- end }}
  tls:
    - hosts: [{{ $ingress.host }}]
      {{- with .Values.secrets.tls }}
      secretName: {{ tpl . $ }}
      {{- end }}
  rules:
    - host: {{ $ingress.host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: {name: {{ include "magicid.service" . }}, port: {number: 8000}}
{{- else if eq $ingress.type "gateway" }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
{{ include "magicid.metadata" (list . .Release.Name) }}
  annotations: {{ toJson $ingress.annotations }}
spec:
  parentRefs: [{{ toJson $ingress.gateway }}]
  hostnames: [{{ $ingress.host }}]
  rules:
    - backendRefs:
        - {name: {{ include "magicid.service" . }}, port: 8000}
      timeouts: {request: {{ $requestSeconds }}s}
{{- end }}
